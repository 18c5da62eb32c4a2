"""Announces the publisher instances that can never send a publication again, so that their state is deleted.

Exit points, connection points and subscriptions with `since` each keep the last sequence number of every publisher
instance, to detect retransmissions. Every MQTT connection is an instance, so a fleet that reconnects would fill these
tables to their limits, and evict the entries that still matter.

An instance is *finished* when nothing can retransmit its publications:

* Its MQTT connection has ended, or an SDK client has left with LAST_GOODBYE. It does so if it has had one connection,
  and the program has neither chosen nor read its instance, which it could then resume at any time.
* Its session stores no QoS 2 receipt of it, with which a later connection would repeat a publication.
* All of its publications are acknowledged, or were abandoned in a recovery.

A will is an instance of its own, which is finished once the will is acknowledged and deleted from disk.

The connection point that had the session then sends PublishersFinished to all exit points, and the first exit point
passes it on to all connection points. A connection point ignores it while its durable sessions are migrating away.

Deleting is an optimisation, so an announcement is never repeated. An instance's entries stay until their table's limit
evicts them if its connection ended with a QoS 2 receipt, if its connection point left before the announcement or
crashed without a persistent MQTT session of it, or if the announcement was lost in a failure.
"""

from collections.abc import Callable
from itertools import batched

from cluster.connection_point.publishing.outcomes import OutcomeCounters
from cluster.connection_point.retained.store import RetainedStore
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.messages import EXIT_POINT, Peer, PublishersFinished, Send
from cluster.wire.mqtt_state import MqttState
from cluster.wire.sequences import Key

DELAY_MS = 25_000
"""The minimum time between the end of an instance and its announcement.

New subscriptions need the instance's last sequence number for up to `PRUNING_MS` (`delivery/initial_delivery.py`).
"""
PER_MESSAGE = 1000
PER_SECOND = 5000
"""Maximum instances announced at once, which happens every second. It spreads the work after a mass disconnection."""
WAITING_MAX = 200_000
"""Maximum number of instances that wait for their announcement. Further ones are never announced."""


def has_receipt(state: MqttState, instance: int) -> bool:
    return any(receipt.instance == instance for receipt in state.received.values())


class FinishedPublishers:
    """The publisher instances that have ended at this connection point, and are not yet announced."""

    def __init__(
        self, clock: Clock, membership: Membership, out: Output, outcomes: OutcomeCounters, retained: RetainedStore
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._out = out
        self._outcomes = outcomes
        self._retained = retained
        self._waiting: dict[Key, tuple[int, int | None]] = {}
        """When each instance has ended, and the key that its connection published under, in the order of that time."""
        self.interrupted: list[Key] = []
        """Instances that a restart has ended. Their delay begins once the recovery is over."""

    def disconnected(self, session: Session) -> None:
        """Register the instance of a session's connection, which has ended and was the instance's last."""
        if session.publications.next_sequence is None:
            return
        stored = None if session.durable is None else session.durable.mqtt
        if stored is None or not has_receipt(stored, session.instance):
            self.add((session.client_id, session.instance), session.publications.key)

    def add(self, instance: Key, connection_key: int | None = None) -> None:
        """Register an instance that will publish nothing new."""
        if len(self._waiting) < WAITING_MAX:
            self._waiting[instance] = self._clock.now_ms, connection_key

    def announce(self, detached_in_flight: Callable[[], set[Key]]) -> None:
        """Announce the instances that are finished.

        Args:
            detached_in_flight: Returns the instances with an unacknowledged publication that has no connection.
        """
        membership, view = self._membership, self._membership.view
        if view is None or membership.next is not None or membership.recovering:
            return
        while self.interrupted:
            self.add(self.interrupted.pop())
        if not self._waiting:
            return
        finished: list[Key] = []
        busy = detached_in_flight()
        for instance, (ended_ms, connection_key) in self._waiting.items():
            if self._clock.now_ms - ended_ms < DELAY_MS or len(finished) == PER_SECOND:
                break
            if instance not in busy and not self._outcomes.is_orphaned(connection_key):
                finished.append(instance)
        for instance in finished:
            del self._waiting[instance]
            self._retained.finish(*instance)
        for batch in batched(finished, PER_MESSAGE):
            message = PublishersFinished(list(batch))
            self._out += [Send(Peer(EXIT_POINT, slot), message) for slot in view.exit_points]
