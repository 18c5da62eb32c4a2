"""The state of a durable session as one piece of bytes, for the disk (`SaveSession`) and a new home (`HandSession`)."""

from __future__ import annotations

import msgspec

from cluster.connection_point.durable.losses import Unreported
from cluster.connection_point.durable.places import Given, Placed
from cluster.wire.mqtt_state import MqttState


class SavedState(msgspec.Struct, array_like=True):
    """Everything of a session but subscriptions, notifications, deliveries and marks.

    upto:    everything up to this position is settled; settled: ranges above it that are.
    window:  of the connection; 0 without one.
    untold:  what was removed, and the client has not been told.
    places:  the places of subscriptions that are being given valid publications, in order (`places.py`).
    given:   valid publications that were given and may still come live.
    name:    the number by which its client knows the session. arriving, frozen_to: see DurableSession.
    moved:   it has marks (`marks.py`).
    aside:   subscriptions that are set aside (`shelf.py`). parted: there were some at some time, so that after a crash
             a notification may be on disk both in the queue and on the shelf.
    owned:   see DurableSession.is_owned. receives: see DurableSession.receives.
    mqtt:    packet identifiers and will of an MQTT client.
    context, context_valid: see DurableSession.
    """

    client_id: str
    instance: int
    expires_s: int
    max_deliver: int
    next_position: int
    upto: int
    settled: list[tuple[int, int]]
    window: int
    untold: Unreported
    places: list[Placed] = []
    given: list[Given] = []
    name: int = 0
    arriving: tuple[int, int] | None = None
    frozen_to: int | None = None
    moved: bool = False
    aside: list[int] = []
    parted: bool = False
    owned: bool = False
    receives: str | None = None
    mqtt: MqttState | None = None
    context: dict[str, bool | int | float | str] = {}
    context_valid: list[int] = []

    @property
    def sent(self) -> int:
        """The highest position that was settled, and so sent."""
        return max((self.upto, *(last for _, last in self.settled)))


decode_state = msgspec.msgpack.Decoder(SavedState).decode
decode_deliveries = msgspec.msgpack.Decoder(dict[int, int]).decode
