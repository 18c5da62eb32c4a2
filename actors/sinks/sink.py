"""Runs one sink: connects its durable client, opens its subscription, and starts again after any failure."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from typing import Any

import msgspec

from actors.commands.failures import EXTRA_OF
from actors.sinks.consumer import MAX_DELIVER, RETRY_S, Consumer, Destination, Progress
from actors.sinks.files import read_setting
from actors.web.connecting import internal_client, local_client
from cluster.client import Client, Subscription
from cluster.client.filters import has_shared_rule, split_rule
from cluster.config import Config
from cluster.config.sinks import SESSION_PREFIX, SESSION_VARIABLE, Sink
from cluster.errors import ConfigError, KittiwakeError, RefusedError, SessionError
from cluster.past import NOW, Past, split_past, with_past
from cluster.users.names import INTERNAL_USER, prefix_of

WINDOWS = {"webhook": 256, "apprise": 16, "postgres": 8192, "kafka": 4096}
"""The receive window for each kind of destination. For those that write batches, it is two batches."""
RESTART_S_MAX = 60.0
"""The longest delay before a failed sink starts again. Frequent refused logins would lock its user out."""

log = logging.getLogger("kittiwake")


def client_id_of(name: str, settings: Sink) -> str:
    return f"{prefix_of(settings.user or INTERNAL_USER)}/{SESSION_PREFIX}{name}"


def open_destination(name: str, settings: Sink, session: str | None) -> Destination:
    """Create a sink's destination, without connecting to it. Raises ConfigError.

    Args:
        session: The id of the sink's durable session, or None for a trial.
    """
    try:
        if settings.webhook is not None:
            from actors.sinks.webhook import WebhookDestination

            return WebhookDestination(name, settings.webhook)
        if settings.apprise is not None:
            from actors.sinks.apprise import AppriseDestination

            return AppriseDestination(name, settings.apprise)
        if settings.postgres is not None:
            from actors.sinks.postgres import PostgresDestination

            return PostgresDestination(name, settings.postgres, session or "", is_trial=session is None)
        from actors.sinks.kafka import KafkaDestination

        assert settings.kafka is not None, "a sink without a destination"
        return KafkaDestination(name, settings.kafka)
    except ModuleNotFoundError as error:
        extra = "webhooks" if settings.webhook is not None else EXTRA_OF.get(error.name or "", settings.kind)
        raise ConfigError(f"{error.name} is not installed: install Kittiwake with the extra `{extra}`") from error


class SinkRunner:
    """Keeps one sink running."""

    def __init__(self, config: Config, name: str, settings: Sink, retry_s: tuple[float, float] = RETRY_S) -> None:
        self._config = config
        self._name = name
        self._settings = settings
        self._text = subscription_text(settings, config)
        self.has_previous_filter = False
        """Whether the queue of an earlier filter is still being delivered."""
        self._retry_s = retry_s
        self._progress = Progress("starting" if settings.enabled else "disabled")
        self._consumer: Consumer | None = None

    @property
    def progress(self) -> Progress:
        if self._consumer is not None:
            self._consumer.refresh()
        return self._progress

    def report(self) -> dict[str, Any]:
        """Return the sink's row for `kittiwake sink list` and the metrics."""
        settings = self._settings
        facts = {"kind": settings.kind, "filter": settings.filter, "client_id": client_id_of(self._name, settings)}
        return {**facts, "has_previous_filter": self.has_previous_filter, **msgspec.structs.asdict(self.progress)}

    async def run(self) -> None:
        """Run the sink until cancelled."""
        delay_s = self._retry_s[0]
        while self._settings.enabled:
            begun_s = time.monotonic()
            try:
                async with self._client() as client:
                    await self._deliver(client)
            except Exception as error:  # one sink's failure must not end the others
                if not isinstance(error, KittiwakeError):
                    log.exception("sink %s has failed", self._name)
                self._progress.record_failure(f"sink {self._name}", error)
                self._progress.state = "failed"
            if time.monotonic() - begun_s > RESTART_S_MAX:
                delay_s = self._retry_s[0]
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, RESTART_S_MAX)

    def _client(self) -> Client:
        config, settings = self._config, self._settings
        options: dict[str, Any] = {
            "receive_window": WINDOWS[settings.kind],
            "durable": True,
            "manual_ack": True,
            "expires": config.durable.expires_s_max,
            "max_deliver": MAX_DELIVER,
        }
        if settings.password_file is None:
            return internal_client(config, SESSION_PREFIX + self._name, **options)
        password, client_id = read_setting(settings.password_file), client_id_of(self._name, settings)
        return local_client(config, user=settings.user, password=password, client_id=client_id, **options)

    async def _deliver(self, client: Client) -> None:
        if SESSION_VARIABLE not in client.context:
            await client.set_context({SESSION_VARIABLE: secrets.token_hex(8)})
        session = str(client.context[SESSION_VARIABLE])
        # Subscribe first, so that the queue fills even if the destination's settings are wrong.
        held = [await client.take_up(number) for number in client.held]
        held = held or [await client.subscribe(self._text, policy=self._settings.policy)]
        async with open_destination(self._name, self._settings, session) as destination:
            self._consumer = Consumer(f"sink {self._name}", client, destination, self._progress, self._retry_s)
            following = self._follow_filter(client, self._consumer, held)
            tasks = [asyncio.create_task(self._consumer.run()), asyncio.create_task(following)]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            except SessionError:
                await client.set_context({SESSION_VARIABLE: None})  # the SDK has copied it to the new session
                raise
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                self._consumer.refresh()
                self._consumer = None

    async def _follow_filter(self, client: Client, consumer: Consumer, held: list[Subscription]) -> None:
        """Replace the session's subscriptions by the configured one, and raise the reason if the broker ends that.

        Closing a subscription discards its queue. So one that cannot be updated stays open until the consumer has
        caught up, and then briefly overlaps the new one.
        """
        text, policy = self._text, self._settings.policy
        current = next((one for one in held if one.policy == policy and _can_update(one.filter, text)), None)
        previous = [one for one in held if one is not current]
        self.has_previous_filter = True
        if current is not None and current.filter != text:
            await current.update(text)
        if current is None:
            await consumer.catch_up()
            current = await client.subscribe(text, policy=policy)
        for subscription in previous:
            await consumer.catch_up()
            await subscription.close()
        self.has_previous_filter = False
        await current.take()  # returns no notifications, because the consumer reads them all
        raise RefusedError("the subscription has ended", code="closed")


def _can_update(held: str, wanted: str) -> bool:
    """Return whether two subscriptions have the same `since` clause and the same rule."""
    has_same_rule = split_rule(held)[1] == split_rule(wanted)[1] and not has_shared_rule(held)
    return held == wanted or (has_same_rule and split_past(held)[1] == split_past(wanted)[1])


def subscription_text(settings: Sink, config: Config) -> str:
    """Return a sink's subscription. With an output, `since` makes a full queue fall back to the stored publications."""
    text, past = split_past(settings.subscription)
    if past is None and config.output.path is not None and settings.policy != "block" and not has_shared_rule(text):
        past = Past(NOW)
    return with_past(text, past and past._replace(is_partial=True))
