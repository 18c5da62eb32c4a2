"""Ends the active alarms of a condition that was replaced, restarted or removed, and deletes its retained results.

The retained results show which alarms the subscribers believe to be active, even if the rule's state and definition
are gone. Each connection point ends those that it stores. It deletes the results only afterwards, and derives the ends'
publisher instance and sequence numbers from them, so that ends which are repeated after a crash are duplicates.
"""

from functools import partial

from cluster.conditions.instances import ending_instance
from cluster.conditions.publication import ending_of
from cluster.conditions.runner import FRAME_RESULTS
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.retained.store import RetainedStore
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_PREFIX
from cluster.wire.sequences import Key

ORDER_MS = 5_000
"""How long the next version of a condition waits for the ends. Only a subscriber that blocks takes so long."""


class AlarmEndings:
    """Publishes the ends of obsolete alarms. `attributes_max` is the limit for one publication."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        store: RetainedStore,
        publishers: DetachedPublishers,
        attributes_max: int,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._store = store
        self._publishers = publishers
        self._attributes_max = attributes_max
        self._started_ms: dict[Key, int] = {}
        """The publisher instances whose ends are in flight, and since when."""

    @property
    def is_busy(self) -> bool:
        """Whether a new version of a condition could still overtake the ends."""
        return any(self._clock.now_ms - one < ORDER_MS for one in self._started_ms.values())

    def end(self, origin: Key, note: str, *, may_publish: bool) -> bool:
        """Start to end the alarms of a publisher instance. Return False if that must be tried again later."""
        if origin in self._started_ms:
            return True
        # A result that is still being replaced is stored together with its successor.
        latest = {one.key: one.payload for one in self._store.of_instance(*origin)}
        endings = (ending_of(one, note, self._clock.time_us, self._attributes_max) for one in latest.values())
        is_shared = origin[0].startswith(PUBLISHER_PREFIX + SHARED_PREFIX)
        ends = [] if is_shared else [one for one in endings if one is not None]
        if ends and not may_publish:
            return False
        self._started_ms[origin] = self._clock.now_ms
        self._publish(origin, ends, 0)
        return True

    def _publish(self, origin: Key, ends: list[bytes], done: int) -> None:
        publisher, instance = origin[0], ending_instance(origin[1], self._membership.slot)
        if batch := ends[done : done + FRAME_RESULTS]:
            publish_rest = partial(self._publish, origin, ends, done + len(batch))
            self._publishers.report_results(publisher, instance, done + 1, batch, publish_rest)
        else:
            del self._started_ms[origin]
            self._store.remove_all(*origin)
