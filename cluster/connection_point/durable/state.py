"""The serialised state of a durable session, as saved to disk and as sent to another connection point."""

from __future__ import annotations

import msgspec

from cluster.connection_point.durable.losses import Unreported
from cluster.connection_point.durable.recent_publishers import digest_of
from cluster.connection_point.durable.reservations import Given, SavedRange
from cluster.wire.mqtt_state import MqttState


class SavedState(msgspec.Struct, array_like=True):
    """A durable session's state, without its subscriptions, notifications, delivery counts and watermarks.

    Fields without a description are copies of the `DurableSession` attributes of the same name.
    """

    client_id: str
    instance: int
    expires_s: int
    max_deliver: int  # `Settlement.max_deliver`
    next_position: int  # the queue position to assign next
    upto: int
    """All notifications up to this queue position are acknowledged or removed."""
    settled: list[tuple[int, int]]
    """The ranges of queue positions above `upto` that are acknowledged or removed."""
    window: int
    unreported: Unreported
    """The dropped notifications that were not reported to the client yet."""
    places: list[SavedRange] = []
    """The ranges of queue positions reserved for new subscriptions' retained messages, in order."""
    given: list[Given] = []
    """The queued retained messages that may also arrive as live matches."""
    name: int = 0
    arriving: tuple[int, int] | None = None
    frozen_to: int | None = None
    moved: bool = False  # whether the session has watermarks of its own from a migration (`marks.py`)
    aside: list[int] = []
    has_set_aside: bool = False
    """Whether a subscription was ever paused.

    If so, a crash may have left a notification on disk twice, because pausing moves notifications.
    """
    owned: bool = False  # `DurableSession.is_owned`
    receives: str | None = None
    mqtt: MqttState | None = None
    context: dict[str, bool | int | float | str] = {}
    context_retained: list[int] = []
    publishers: list[tuple[str, int]] | None = None
    """(publisher, instance) of the recent notifications. Earlier releases saved it instead of `digests`."""
    identity: str = ""
    digests: bytes | None = None  # `RecentPublishers.digests`

    @property
    def recent_digests(self) -> bytes | None:
        """The session's `RecentPublishers.digests`, in whichever form they were saved."""
        return self.digests if self.publishers is None else b"".join(digest_of(name) for name, _ in self.publishers)

    @property
    def sent(self) -> int:
        """A lower bound for the highest queue position that was sent: the highest one acknowledged or removed."""
        return max((self.upto, *(last for _, last in self.settled)))


decode_state = msgspec.msgpack.Decoder(SavedState).decode
decode_deliveries = msgspec.msgpack.Decoder(dict[int, int]).decode
