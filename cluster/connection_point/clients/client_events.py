"""Publishes the clients' connects and disconnects as results of the built-in condition `$clients`.

As a condition's results, the events reach only subscriptions that ask for them, and a restricted role has to name the
condition. They carry the attributes that the client's role sets, so a role can be limited to one customer's clients.

One batch is in flight at a time, which keeps a connection point's events in order across a change of the view. Clients
never wait for their events: beyond QUEUED_MAX, events are counted and replaced by one `dropped` event.
"""

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec

from cluster.conditions.definition import UNRESTRICTED
from cluster.config import Config
from cluster.connection_point.clients.loss_log import LossLog
from cluster.connection_point.clients.refusal_log import REASON_MAX
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import Connection
from cluster.mqtt.topics import CLIENT_TOPICS, OWN_TOPIC, topic_of_client
from cluster.wire.frames import Facts
from cluster.wire.results import CLIENT_EVENTS, fact_attributes, reserved_names

QUEUED_MAX = 50_000
BATCH_EVENTS = 256

type PublishBatch = Callable[[int, int, list[bytes], Callable[[], None]], None]
"""Takes the publisher's instance, the first sequence, the publications and a callback for their acknowledgement."""


class ClientEvents:
    """The queue of a connection point's unpublished client events."""

    def __init__(self, config: Config, clock: Clock, log: LossLog) -> None:
        self._is_enabled = config.log.client_events
        self._limits = config.client_limits
        self._clock = clock
        self._log = log
        self.queued: deque[bytes] = deque()
        self._dropped = 0  # events dropped since the last `dropped` event
        self._instance = self._published = 0  # this publisher's instance (0 until its first batch) and last sequence
        self._last_us = 0  # the timestamp of the previous event
        self._is_in_flight = False

    @property
    def is_busy(self) -> bool:
        """Whether an event is not acknowledged yet, so that the connection point must neither leave nor stop."""
        return bool(self.queued) or self._is_in_flight

    def record(self, what: str, connection: Connection, **details: str) -> None:
        """Queue the event `connected` or `disconnected` for a connection that has a session."""
        session = connection.session
        if not self._is_enabled or session is None or session.is_condition or connection.is_relocating:
            return
        if len(self.queued) >= QUEUED_MAX:
            self._dropped += 1
            reason = "1 did not fit in their queue, because a subscriber or the cluster is slow"
            self._log.add("client events were dropped", session.client_id, 1, connection.address, reason)
            return
        attributes: dict[str, Any] = {
            "topic": f"{CLIENT_TOPICS}{what}/{topic_of_client(session.client_id).removeprefix(OWN_TOPIC)}",
            "client_id": session.client_id,
            "user": connection.permission.user,
            "address": connection.address,
            "protocol": "mqtt" if connection.is_mqtt else "kittiwake",
            "durable": session.durable is not None,
            **{name: text[:REASON_MAX] for name, text in details.items()},
        }
        reserved = reserved_names(CLIENT_EVENTS) | attributes.keys()
        attributes |= {name: value for name, value in connection.permission.set_values.items() if name not in reserved}
        # The clock is estimated between reads, and can step back a little. A disconnect must not precede its connect.
        if not 0 < self._last_us - self._clock.time_us < 1_000_000:
            self._last_us = self._clock.time_us
        self._queue(Facts(0, what, [session.client_id], self._last_us), attributes)

    def _queue(self, facts: Facts, own: dict[str, Any]) -> None:
        attributes = fact_attributes(CLIENT_EVENTS, UNRESTRICTED, facts) | own
        longest = self._limits.string_bytes
        kept = {
            name: value.encode(errors="replace")[:longest].decode(errors="ignore") if type(value) is str else value
            for name, value in islice(attributes.items(), self._limits.attributes)
        }
        self.queued.append(msgspec.msgpack.encode(kept))

    def flush(self, slot: int, publish: PublishBatch) -> None:
        """Publish the next batch, unless one is in flight."""
        if self._is_in_flight:
            return
        batch = [self.queued.popleft() for _ in range(min(len(self.queued), BATCH_EVENTS))]
        if self._dropped:
            notice = {"topic": f"{CLIENT_TOPICS}dropped", "count": self._dropped}
            self._queue(Facts(0, "dropped", None, self._clock.time_us), notice)
            self._dropped = 0
        self._instance = self._instance or max(self._clock.time_us, 1) << 11 | slot  # unique: a slot fits in 11 bits
        self._is_in_flight = True
        first, self._published = self._published + 1, self._published + len(batch)
        publish(self._instance, first, batch, self._acknowledged)

    def _acknowledged(self) -> None:
        self._is_in_flight = False
