"""Holds back the will of a client that the broker has disconnected in order to move it.

The will is dropped if the client returns to any connection point within `mqtt.will_hold_s`. A persistent session stores
the hold with its will (`mqtt_sessions.py`). A clean session's will stays in memory here, as it did while the client was
connected, and the coordinator reports the client's return.
"""

from __future__ import annotations

from collections import OrderedDict

from cluster.config import Config
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers
from cluster.connection_point.records import Connection
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.messages import COORDINATOR_PEER, Log, Send
from cluster.messages.sessions import AwaitClient
from cluster.users.gate import Gate, LoggedIn
from cluster.users.permission import Permission
from cluster.wire.frames import PublishAgain
from cluster.wire.mqtt_state import DetachedPublication

EXPLAIN_MS = 10_000
AT_ONCE = 2000
"""Maximum number of wills that are published in one second."""


class HeldWills:
    """The wills that wait for their client's return."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        out: Output,
        gate: Gate,
        publishers: DetachedPublishers,
        finished: FinishedPublishers,
    ) -> None:
        self._settings = config.mqtt
        self._clock = clock
        self._out = out
        self._gate = gate
        self._publishers = publishers
        self._finished = finished
        self._quiet_until_ms = 0
        self.held: OrderedDict[str, tuple[int, LoggedIn, DetachedPublication]] = OrderedDict()
        """By client id, oldest first: since when, the login, and the will."""

    @property
    def is_busy(self) -> bool:
        """Whether a will is held, or is published and not acknowledged."""
        return bool(self.held or self._publishers.in_flight)

    def hold(self, connection: Connection, at_least_s: int = 0) -> None:
        """Hold the will of a connection that is about to end."""
        durable = None if connection.session is None else connection.session.durable
        if durable is not None and durable.mqtt is not None:
            durable.mqtt.will_hold_s = max(self._settings.will_hold_s, at_least_s)
        protocol = connection.endpoint.mqtt
        if protocol is None or not protocol.login.is_in:
            return
        if durable is None:
            protocol.skip_to_disconnect()
        for frame in protocol.login.will_frames():
            assert isinstance(frame, PublishAgain), "a will is a detached publication"
            login = connection.login or LoggedIn(connection.permission, connection.client_id)
            self.held.pop(connection.client_id, None)
            self.held[connection.client_id] = self._clock.now_ms, login, frame.publication
            self._out.append(Send(COORDINATOR_PEER, AwaitClient(connection.client_id, frame.publication.instance)))

    def report(self) -> None:
        """Repeat the requests to the coordinator, which may have restarted."""
        for client_id, (_, _, will) in self.held.items():
            self._out.append(Send(COORDINATOR_PEER, AwaitClient(client_id, will.instance)))

    def returned(self, client_id: str, instance: int) -> None:
        """Drop the will of the connection with this instance."""
        if client_id in self.held and self.held[client_id][2].instance == instance:
            del self.held[client_id]

    def publish_due(self, *, everything: bool = False) -> None:
        """Publish the wills whose clients have not returned in time."""
        for _ in range(len(self.held) if everything else min(len(self.held), AT_ONCE)):
            client_id, (since_ms, login, will) = next(iter(self.held.items()))
            if not everything and self._clock.now_ms - since_ms < 1000 * self._settings.will_hold_s:
                self._explain_wait(client_id, since_ms)
                return
            del self.held[client_id]
            self._out.append(Send(COORDINATOR_PEER, AwaitClient(client_id, will.instance, is_over=True)))
            if isinstance(permission := self._gate.current(login, self._clock.time_us // 1000), Permission):
                self._publishers.publish(client_id, None, permission, will)
                self._finished.add((client_id, will.instance))

    def _explain_wait(self, client_id: str, since_ms: int) -> None:
        if self._clock.now_ms >= max(since_ms + EXPLAIN_MS, self._quiet_until_ms):
            self._quiet_until_ms = self._clock.now_ms + 3 * EXPLAIN_MS
            missing = f"{len(self.held):,} of the moved clients, such as {client_id!r}, did not return yet"
            self._out.append(Log(f"{missing}; their wills, and a removal of this slice, wait for mqtt.will_hold_s"))
