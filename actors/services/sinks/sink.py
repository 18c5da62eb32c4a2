"""Runs one queue of a sink: connects its durable client, opens its subscription, and starts again after any failure.

The durable session keeps the subscriptions of earlier runs, and closing one discards its queue. After the sink's filter
has changed, `_covering_subscription` therefore first ensures that the new filter's matches are queued too.
`_finish_filter_change` narrows or closes the old subscriptions only once their queues are delivered.
"""

import asyncio
import contextlib
import logging
import secrets
import time
import zlib
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from actors.broker.clients.service_login import internal_client, local_client
from actors.broker.storage.secret_files import read_setting
from actors.services.sinks.alarms import AlarmSource
from actors.services.sinks.consumer import MAX_DELIVER, RETRY_S, Consumer, Destination, Progress, Retry
from actors.services.sinks.muting import POLL_S, MutingDestination
from cluster.client import Client, Subscription
from cluster.client.filters import has_shared_rule, split_rule
from cluster.conditions.recipients import expected_conditions, parse_sink_filter
from cluster.conditions.subjects import subject_of
from cluster.config import Config
from cluster.config.sinks import DESTINATIONS, OUTPUT_VARIABLE, SESSION_PREFIX, SESSION_VARIABLE, Sink
from cluster.coordinator.sinks import sink_signature
from cluster.errors import ConfigError, FilterError, KittiwakeError, RefusedError, SessionError
from cluster.language.replay_clauses import NOW, Past, split_past, with_past
from cluster.rules.spans import zone_named
from cluster.users.names import INTERNAL_USER, prefix_of
from cluster.wire.results import ANY_SEVERITY
from cluster.wire.sink_queues import ONLY_QUEUE, PROVISIONAL_VARIABLE, SinkQueue

if TYPE_CHECKING:
    from actors.services.sinks.alertmanager import AlertmanagerDestination
    from actors.services.sinks.postgres import PostgresDestination

RESTART_S_MAX = 60.0
"""The longest delay before a failed sink starts again. Frequent refused logins would lock its user out."""
PAST_VARIABLE = "sink_past"
"""The context variable of a queue that continues earlier ones. It has the `since` that they have delivered, or ""."""
OVERLAP_VARIABLE = "sink_overlap"
"""The context variable with the first generation whose overlap a queue skips (`postgres_overlap.py`)."""

log = logging.getLogger("kittiwake")


def client_id_of(name: str, settings: Sink, prefix: str = SESSION_PREFIX) -> str:
    return f"{prefix_of(settings.user or INTERNAL_USER)}/{prefix}{name}"


def open_destination(name: str, settings: Sink, session: str | None) -> Destination:
    """Create a sink's destination without connecting. A trial has no durable `session`. Raises ConfigError."""
    destination = _new_destination(name, settings, session)
    destination.about = subject_of(settings.subscription)
    if settings.time == "accepted":
        destination.time_of = lambda notification: notification.at
    return destination


def _new_destination(name: str, settings: Sink, session: str | None) -> Destination:
    zone = UTC if settings.timezone is None else zone_named(settings.timezone)
    try:
        if settings.alertmanager is not None:
            from actors.services.sinks.alertmanager import AlertmanagerDestination

            return AlertmanagerDestination(name, settings.alertmanager, zone)
        if settings.webhook is not None:
            from actors.services.sinks.webhook import WebhookDestination

            return WebhookDestination(name, settings.webhook, zone)
        if settings.apprise is not None:
            from actors.services.sinks.apprise import AppriseDestination

            return AppriseDestination(name, settings.apprise, zone)
        if settings.postgres is not None:
            from actors.services.sinks.postgres import PostgresDestination

            return PostgresDestination(name, settings.postgres, session or "", is_trial=session is None)
        from actors.services.sinks.kafka import KafkaDestination

        assert settings.kafka is not None, "a sink without a destination"
        return KafkaDestination(name, settings.kafka)
    except ModuleNotFoundError as error:
        extra = DESTINATIONS[settings.kind].extra
        raise ConfigError(f"{error.name} is not installed: install Kittiwake with the extra `{extra}`") from error


class SinkRunner:
    def __init__(
        self,
        config: Config,
        name: str,
        settings: Sink,
        retry_s: tuple[float, float] = RETRY_S,
        queue: SinkQueue = ONLY_QUEUE,
    ) -> None:
        self.queue, self.client_id = queue, client_id_of(name, settings) + queue.suffix
        self.next_generation = 0
        """The generation that replaces this queue, if any."""
        self._policy: Any = str(queue.partition(settings.policy)) if queue.processes > 1 else settings.policy
        self._past = past.since if (past := split_past(settings.subscription)[1]) else ""
        self._config = config
        self._name = name
        self._settings = settings
        self._text = subscription_text(settings, config)
        self.has_previous_filter = False
        """Whether the queue of an earlier filter is still being delivered."""
        self.has_backlog = False
        """Whether the broker has reported that it has yet to read the output for this sink."""
        self.has_queue = False
        """Whether the durable session has the configured subscription."""
        self._failing_since_s, self._finished_before_failing = time.monotonic(), 0
        """Since when the sink has been unable to start, and how many notifications it had finished by then."""
        self._retry_s = retry_s
        self._progress = Progress("starting" if settings.enabled else "disabled")
        self._consumer: Consumer | None = None
        self._subscription: Subscription | None = None
        """The configured subscription, once it is the only one."""
        self._source = AlarmSource(config, settings, lambda: self._connect(f"_alarms/{secrets.token_hex(4)}/"))
        self._muting: MutingDestination | None = None
        self._resend_failed_s: float | None = None
        """Since when the active alarms cannot be sent to Alertmanager, on the monotonic clock."""
        self.retry = Retry()

    @property
    def progress(self) -> Progress:
        if self._consumer is not None:
            self._consumer.refresh()
        if self._progress.last_loss is not None:
            self._source.expect_missing_ends()
        return self._progress

    def report(self) -> dict[str, Any]:
        """Return the sink's row for `kittiwake sink list` and the metrics."""
        settings = self._settings
        facts = {"kind": settings.kind, "filter": settings.filter, "client_id": client_id_of(self._name, settings)}
        row = {**facts, "has_previous_filter": self.has_previous_filter, **msgspec.structs.asdict(self.progress)}
        row |= {"signature": sink_signature(self._name, settings, self._config), "has_queue": self.has_queue}
        row["conditions"] = sorted(expected_conditions(parse_sink_filter(settings.filter)[0]))
        row["held"] = 0 if self._muting is None else len(self._muting.held)
        if row["state"] == "running" and self._resend_failed_s is not None:
            row |= {"state": "retrying", "stalled_s": time.monotonic() - self._resend_failed_s}
        if row["state"] in ("starting", "failed"):  # without a consumer, assume that notifications wait
            row["stalled_s"] = time.monotonic() - self._failing_since_s
        if row.get("last_loss") is not None:
            row["last_loss_s"] = max(0.0, time.time() - row["last_loss"])
        return row

    @property
    def finished(self) -> int:
        """The number of notifications that were written or became dead letters."""
        return self._progress.delivered + self._progress.dead_letters

    def answered(self, answer: Mapping[str, Any]) -> None:
        """Apply the coordinator's reply to a report."""
        self.has_backlog = "has_backlog" in answer["sinks"].get(self._name, ())
        if self._name in answer["retry"]:
            self.retry.end_delays()

    async def run(self) -> None:
        """Run the sink until cancelled."""
        delay_s = self._retry_s[0]
        while self._settings.enabled:
            begun_s = time.monotonic()
            try:
                async with self._durable_client() as client:
                    await self._deliver(client)
            except Exception as error:  # one sink's failure must not end the others
                if not isinstance(error, KittiwakeError):
                    log.exception("sink %s has failed", self._name)
                if self._settings.user is not None and not self.has_queue:
                    await self._open_queue_without_password(self._settings.user)
                self._record_failure(error)
                self._progress.state = "failed"
            if has_lasted := time.monotonic() - begun_s > RESTART_S_MAX:
                delay_s = self._retry_s[0]
            if has_lasted or self.finished != self._finished_before_failing:
                self._failing_since_s, self._finished_before_failing = time.monotonic(), self.finished
            await self.retry.wait(delay_s)
            delay_s = min(2 * delay_s, RESTART_S_MAX)

    async def _open_queue_without_password(self, user: str) -> None:
        """Make the queue collect what the user may receive, although the sink cannot log in to deliver it.

        Reading those publications from the output later would need `output.all`, and a role with `past`.
        """
        with contextlib.suppress(KittiwakeError):  # the sink reports the failure of its own login instead
            options = self._durable_options | {"user": user, "client_id": self.client_id}
            async with internal_client(self._config, self._name, **options) as client:
                await self._deliver(client, only_subscribes=True)

    def _record_failure(self, error: object) -> None:
        self._progress.record_failure(f"sink {self._name}", error)

    @property
    def _durable_options(self) -> dict[str, Any]:
        return {
            "receive_window": DESTINATIONS[self._settings.kind].window,
            "durable": True,
            "manual_ack": True,
            "expires": self._config.durable.expires_s_max,
            "max_deliver": MAX_DELIVER,
        }

    def _durable_client(self) -> Client:
        return self._connect(SESSION_PREFIX, **self._durable_options)

    def _connect(self, prefix: str, **options: Any) -> Client:
        config, settings, name = self._config, self._settings, self._name + self.queue.suffix
        if settings.password_file is None:
            return internal_client(config, prefix + name, **options)
        password, client_id = read_setting(settings.password_file), client_id_of(name, settings, prefix)
        return local_client(config, user=settings.user, password=password, client_id=client_id, **options)

    async def _deliver(self, client: Client, *, only_subscribes: bool = False) -> None:
        if SESSION_VARIABLE not in client.context:  # a new durable session gets an id, because its positions restart
            await client.set_context({SESSION_VARIABLE: secrets.token_hex(8)})
        if client.context.get(PAST_VARIABLE, self._past) != self._past:
            await client.set_context({PAST_VARIABLE: None})
        self._text = subscription_text(self._settings, self._config, has_past=PAST_VARIABLE in client.context)
        # Subscribe first, so that the queue fills even if the destination's settings are wrong.
        earlier = [await client.take_up(number) for number in client.held]  # the subscriptions of earlier runs
        current = await self._covering_subscription(client, earlier)
        if PROVISIONAL_VARIABLE in client.context:  # it has been checked, or has no predecessors left (`queues.py`)
            await client.set_context({PROVISIONAL_VARIABLE: None})
        is_resumed = current in earlier
        output_id, past = zlib.crc32(str(self._config.output.path).encode()), _parts(self._text).past
        if is_new_output := client.context.get(OUTPUT_VARIABLE) != output_id:
            await client.set_context({OUTPUT_VARIABLE: output_id})
        # A gap is no loss if a resumed subscription reads another output, or a new one asks for more than is stored.
        expects_gap = is_new_output if is_resumed else past is not None and past.since != NOW
        self.has_queue = True
        self.has_previous_filter = not self._is_configured(current) or len({current, *earlier}) > 1
        if only_subscribes:
            return
        async with self._open_destination(client) as destination:
            jobs = await self._open_alarms(destination)
            target = self._muting or destination
            self._consumer = Consumer(f"sink {self._name}", client, target, self._progress, self._retry_s)
            self._consumer.retry, self._subscription = self.retry, None
            self._consumer.expects_gap, self._consumer.resumed_s = expects_gap, time.time() if is_resumed else 0
            self._consumer.may_probe = not self._settings.strict_order
            following = self._finish_filter_change(client, self._consumer, current, earlier)
            tasks = [asyncio.create_task(self._consumer.run()), asyncio.create_task(following)]
            tasks += [asyncio.ensure_future(job()) for job in jobs]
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

    def _open_destination(self, client: Client) -> Destination:
        destination = open_destination(self._name, self._settings, str(client.context[SESSION_VARIABLE]))
        if self._settings.postgres and (self.queue.generation or self.next_generation):
            postgres = cast("PostgresDestination", destination)
            # The output discards retransmissions itself, and the digests of its backlog need not fit in memory.
            margin_s = 0 if _parts(self._text).past else self._config.durable.publisher_away_s
            postgres.share(self.next_generation, lambda: client.context.get(OVERLAP_VARIABLE), margin_s)
        return destination

    async def _open_alarms(self, destination: Destination) -> list[Callable[[], Awaitable[None]]]:
        """Prepare a sink that may notify people of alarms, and return the jobs that run beside its consumer."""
        settings = self._settings
        if settings.is_archive or self.queue.processes > 1:
            return []
        source, client_id = self._source, client_id_of(self._name, settings)
        self._muting = MutingDestination(client_id, destination, source, self._record_failure, settings.ignore_mutes)
        await self._muting.load()
        if settings.alertmanager is None:
            return [self._keep_releasing]
        resend = partial(cast("AlertmanagerDestination", destination).resend, source, self._muting)
        return [self._keep_releasing, partial(self._keep_resending, resend, settings.alertmanager.resend_s)]

    async def _keep_releasing(self) -> None:
        while self._subscription is None:  # the consumer can catch up with only one subscription at a time
            await asyncio.sleep(POLL_S)
        assert self._muting is not None
        assert self._consumer is not None
        catch_up = partial(self._consumer.catch_up, self._subscription, lambda: self.has_backlog)
        await self._muting.keep_releasing(self._consumer, catch_up)

    async def _keep_resending(self, resend: Callable[[], Awaitable[None]], period_s: float) -> None:
        while True:
            try:
                await resend()
            except KittiwakeError as error:
                self._record_failure(error)
                self._resend_failed_s = self._resend_failed_s or time.monotonic()
            else:
                self._resend_failed_s = None
                self.retry.end_delays()  # the queue need not wait for its own next attempt
            await self.retry.wait(period_s)

    async def _covering_subscription(self, client: Client, earlier: list[Subscription]) -> Subscription:
        """Return a subscription that matches at least what the sink asks for, without waiting for the destination.

        One with the same rule is reused whatever its policy and `since` clause, because a second one would duplicate
        its notifications for as long as the destination is down.
        """
        policy, (filter, rule, past) = self._policy, _parts(self._text)
        # Try those with the configured policy and `since` clause first.
        for old in sorted(earlier, key=lambda old: (old.policy, _parts(old.filter).past) != (policy, past)):
            old_filter, old_rule, old_past = _parts(old.filter)
            if old_rule != rule or (old_past is not None and self._config.output.path is None):
                continue  # without an output, the broker has ended it
            if old_filter == filter or (old_past is not None and old_filter.endswith(f") or ({filter})")):
                return old  # it has this filter, or an earlier run has widened it as below
            if not has_shared_rule(old.filter):
                with contextlib.suppress(FilterError):  # the two filters together can exceed a limit
                    # The backlog in the stored output is read with the present filter, which must still match it.
                    await old.update(filter if old_past is None else f"({old_filter}) or ({filter})")
                    return old
        return await client.subscribe(self._text, policy=policy)

    def _is_configured(self, subscription: Subscription) -> bool:
        return (subscription.policy, _parts(subscription.filter)) == (self._policy, _parts(self._text))

    async def _finish_filter_change(
        self, client: Client, consumer: Consumer, current: Subscription, earlier: list[Subscription]
    ) -> None:
        """Leave only the configured subscription open, and raise the reason if the broker ends that."""
        text, policy = self._text, self._policy
        if not self._is_configured(current):
            await consumer.catch_up(current, lambda: self.has_backlog)
            if (current.policy, _parts(current.filter).past) == (policy, _parts(text).past):
                await current.update(text)
            else:
                consumer.expects_gap = True
                if OVERLAP_VARIABLE in client.context and (past := _parts(text).past) and past.since != NOW:
                    await client.set_context({OVERLAP_VARIABLE: None})  # the table may have been emptied for this
                current = await client.subscribe(text, policy=policy)
        for subscription in earlier:
            if subscription is not current:
                await consumer.catch_up(subscription, lambda: self.has_backlog)
                await subscription.close()
        self.has_previous_filter, self._subscription = False, current
        while await current.take():
            pass  # only a consumer that is failing leaves notifications here, and they stay unacknowledged
        raise RefusedError("the subscription has ended", code="closed")


class _Parts(NamedTuple):
    filter: str
    rule: str
    past: Past | None  # the `since` clause


def _parts(text: str) -> _Parts:
    plain, past = split_past(text)
    return _Parts(*split_rule(plain.strip()), past)


def subscription_text(settings: Sink, config: Config, *, has_past: bool = False) -> str:
    """Return a sink's subscription. With an output, `since` makes a full queue fall back to the stored publications."""
    text, past = split_past(settings.subscription)
    if settings.alertmanager:  # the severity is a label, so the sink must follow its changes
        text = f"({text}) and {ANY_SEVERITY}"
    if past is not None and has_past and not past.is_warm:  # earlier queues have delivered it
        past = Past(NOW)
    if past is None and config.output.path is not None and settings.policy != "block" and not has_shared_rule(text):
        past = Past(NOW)
    return with_past(text, past and past._replace(is_partial=True))
