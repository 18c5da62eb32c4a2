"""Feeds the outbox from a durable session, starts again after any failure, and reports to the coordinator.

The server that holds the session is the only one that writes the records. After a reconnection, another server may
have held it meanwhile, so the records are loaded again.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from actors.broker.clients.admin_client import open_admin
from actors.broker.clients.service_login import internal_client
from actors.broker.process.beat import until_next
from actors.broker.storage.ngsi_key import ngsi_key
from actors.services.sinks.alarms import AlarmSource
from actors.services.sinks.consumer import MAX_DELIVER, Consumer, Progress
from actors.services.sinks.muting import MutingDestination
from actors.services.web.about import About
from actors.services.web.city import MapView
from actors.services.web.conditions import results_filter
from actors.services.web.console.alarms.records import RecordStore
from actors.services.web.push.audience import Audience
from actors.services.web.push.outbox import PushOutbox
from actors.services.web.push.places import AlarmPlaces
from actors.services.web.push.protocol import PushSender
from actors.services.web.push.records import PushRecords
from actors.services.web.site import Site
from actors.services.web.users import KnownUsers, Visitor
from actors.services.web.zones import ConditionZones
from cluster.client import Client
from cluster.config.sinks import SESSION_VARIABLE, Sink
from cluster.config.web import WebPush
from cluster.coordinator.sinks import PUSH_CLIENT_ID
from cluster.errors import KittiwakeError, SessionError
from cluster.health.verdict import PUSH_SINK

TICK_S = 1.0
"""Interval for storing which messages are sent, reading the users, reporting, and starting again."""
QUIET_TICKS = 5  # between two equal reports, while there is no phone
WINDOW = 256  # the session's receive window, in results

log = logging.getLogger("kittiwake")


class PushRunner:
    def __init__(
        self,
        site: Site,
        settings: WebPush,
        about: About,
        users: KnownUsers,
        view_of: Callable[[Visitor], MapView | None],
    ) -> None:
        self.outbox: PushOutbox | None = None
        """None while this server does not send."""
        self._site, self._config, self._settings = site, site.config, settings
        self._about = about
        self._users = users
        self._view_of = view_of
        self._progress = Progress()  # counts the messages to the phones
        self._consumer_progress = Progress()  # counts the results read from the session
        self._last_healthy_s = time.monotonic()
        self._muted_count = 0  # the number of alarms that mutes are holding back
        self._reported: dict[str, Any] = {}
        self._reported_s = 0.0
        self._record_failure = partial(self._progress.record_failure, f"sink {PUSH_SINK}")

    def report(self) -> dict[str, Any]:
        """Return the row for `kittiwake sink list`, the metrics and the health verdict."""
        counts = {} if self.outbox is None else self.outbox.report()  # first, because it can record a loss
        row, reading = msgspec.structs.asdict(self._progress) | counts, self._consumer_progress
        if self.outbox is None:
            row |= {"state": "failed", "stalled_s": time.monotonic() - self._last_healthy_s}
        else:
            row["state"] = "retrying" if row["stalled_s"] else "running"
            row["stalled_s"] = max(row["stalled_s"], reading.stalled_s)
        row |= {name: row[name] + getattr(reading, name) for name in ("dropped", "dead_letters", "skipped")}
        if last_loss := max(row["last_loss"] or 0, reading.last_loss or 0):
            row |= {"last_loss": last_loss, "last_loss_s": max(0.0, time.time() - last_loss)}
        return row | {"held": self._muted_count, "lag_s": reading.lag_s, "error": row["error"] or reading.error}

    async def run(self) -> None:
        """Send alarms until cancelled."""
        config, task = self._config, asyncio.current_task()
        options: dict[str, Any] = {"durable": True, "manual_ack": True, "max_deliver": MAX_DELIVER}
        options |= {"client_id": PUSH_CLIENT_ID, "expires": config.durable.expires_s_max, "receive_window": WINDOW}
        while task and not task.cancelling():  # a TaskGroup swallows a cancellation that coincides with an error
            await asyncio.sleep(TICK_S if self._progress.failures else 0)
            try:
                while not self._site.is_main and await self._is_session_in_use():
                    await asyncio.sleep(5 * TICK_S)
                async with internal_client(config, "", **options) as client:
                    await self._serve(client)
            except Exception as caught:  # the map must outlive any failure here
                error = caught.exceptions[0] if isinstance(caught, ExceptionGroup) else caught
                if not isinstance(error, KittiwakeError):
                    log.exception("sink %s has failed", PUSH_SINK)
                self._record_failure(error)
                with contextlib.suppress(KittiwakeError):
                    await (await asyncio.to_thread(open_admin, config))._report_push(self.report())

    async def _is_session_in_use(self) -> bool:
        admin = await asyncio.to_thread(open_admin, self._config)
        return any(one["connected"] for one in (await admin.clients(PUSH_CLIENT_ID))["clients"])

    async def _serve(self, client: Client) -> None:
        def verify() -> None:
            if client.closed or client.reconnections:
                raise SessionError("the connection to the cluster was interrupted")

        if SESSION_VARIABLE not in client.context:  # `kittiwake sink prune` deletes only sessions with this mark
            await client.set_context({SESSION_VARIABLE: secrets.token_hex(8)})
        held = [await client.take_up(number) for number in client.held]
        subscription = held[0] if held else await client.subscribe(results_filter(), policy="drop_oldest", wakes=False)
        if subscription.filter != results_filter():  # an earlier release has subscribed
            await subscription.update(results_filter())
        config, secret, gate = self._config, await ngsi_key(self._config), await self._users.gate()
        if self._users.are_unknown:  # nobody would be permitted, and the waiting alarms would be discarded
            raise KittiwakeError("the users cannot be read")
        records = PushRecords(RecordStore(config, self._site.writing_records), secret, verify)
        sender = PushSender(self._settings, secret)
        source = AlarmSource(
            config, Sink(filter="condition is string"), lambda: internal_client(config, f"push-{secrets.token_hex(4)}")
        )
        # An alarm that a mute has held back lacks the hidden attribute that grants access by key. When the mute ends,
        # the alarm must therefore be read again from its retained message.
        source.expect_missing_ends()
        reader = internal_client(config, f"push-places-{secrets.token_hex(4)}")
        places = AlarmPlaces(self._site, self._users, self._view_of, reader)
        try:
            async with reader, asyncio.TaskGroup() as tasks:
                audience = Audience(config, self._about, gate, ConditionZones(self._site), places)
                outbox = PushOutbox(records, audience, sender, self._progress, tasks)
                muting = MutingDestination(PUSH_CLIENT_ID, outbox, source, self._record_failure, ignores_mutes=False)
                await muting.load()
                await outbox.load()
                consumer = Consumer(f"sink {PUSH_SINK}", client, muting, self._consumer_progress)
                tasks.create_task(consumer.run())
                catch_up = partial(consumer.catch_up, subscription, lambda: False)
                tasks.create_task(muting.keep_releasing(consumer, catch_up))
                tasks.create_task(self._follow_users(outbox))
                self.outbox = outbox
                while True:
                    consumer.refresh()
                    self._muted_count = len(muting.held)
                    with contextlib.suppress(KittiwakeError):  # the coordinator is being replaced
                        await self._report_if_due(outbox, source)
                    await asyncio.sleep(until_next(TICK_S))
                    await outbox.save()
                    self._last_healthy_s = time.monotonic()
        finally:
            self.outbox = None
            places.close()
            await sender.close()

    async def _report_if_due(self, outbox: PushOutbox, source: AlarmSource) -> None:
        """Report the state, and delete the phones that the reply names. Without phones, a repeated row can wait."""
        row, now_s = self.report(), time.monotonic()
        if outbox.has_recipients or row != self._reported or now_s - self._reported_s >= QUIET_TICKS * TICK_S:
            await outbox.delete_ids(await (await source.admin())._report_push(row))
            self._reported, self._reported_s = row, now_s

    async def _follow_users(self, outbox: PushOutbox) -> None:
        version = None
        while True:
            gate = await self._users.gate()
            if gate.take_expired(time.time_ns() // 1_000_000) or version != gate.version:
                version = gate.version
                await outbox.check_owners()
            await asyncio.sleep(until_next(TICK_S))
