"""The serialised state of a durable session, as saved to disk (`SaveSession`) and sent to a new home."""

from __future__ import annotations

import msgspec

from cluster.connection_point.durable.losses import Unreported
from cluster.connection_point.durable.places import Given, Placed
from cluster.wire.mqtt_state import MqttState


class SavedState(msgspec.Struct, array_like=True):
    """A durable session's state, without its subscriptions, notifications, delivery counts and watermarks.

    Fields without a description are copies of the `DurableSession` attributes of the same name.
    """

    client_id: str
    instance: int
    expires_s: int
    max_deliver: int
    next_position: int
    upto: int
    """All positions up to this one are settled."""
    settled: list[tuple[int, int]]
    """The ranges of settled positions above `upto`."""
    window: int
    untold: Unreported
    """The removals that were not reported to the client yet."""
    places: list[Placed] = []
    """The open position reservations, in order (`places.py`)."""
    given: list[Given] = []
    """The queued valid publications that may also arrive live."""
    name: int = 0
    arriving: tuple[int, int] | None = None
    frozen_to: int | None = None
    moved: bool = False
    aside: list[int] = []
    parted: bool = False
    """Whether a subscription was ever set aside, so that a crash can leave a notification on disk twice."""
    owned: bool = False
    receives: str | None = None
    mqtt: MqttState | None = None
    context: dict[str, bool | int | float | str] = {}
    context_valid: list[int] = []

    @property
    def sent(self) -> int:
        """The highest settled position, which is a lower bound for the highest one sent."""
        return max((self.upto, *(last for _, last in self.settled)))


decode_state = msgspec.msgpack.Decoder(SavedState).decode
decode_deliveries = msgspec.msgpack.Decoder(dict[int, int]).decode
