"""The serialised state of a durable session, as saved to disk and as sent to another connection point."""

import msgspec

from cluster.connection_point.durable.delivery_progress import Retry
from cluster.connection_point.durable.losses import Unreported
from cluster.connection_point.durable.reservations import Given, Retransmitted, SavedRange
from cluster.connection_point.queue.recent_publishers import digest_of
from cluster.messages.handover import Match
from cluster.wire.mqtt_state import MqttState


class SavedState(msgspec.Struct, array_like=True):
    """A durable session's state, without its subscriptions, notifications, delivery counts and watermarks."""

    client_id: str
    instance: int  # of the client that connected last
    expires_s: int  # how long the session is kept without a connection
    max_deliver: int  # the deliveries after which an unacknowledged notification becomes a dead letter
    next_position: int  # the queue position to assign next, unless a stored segment ends later
    upto: int  # all notifications up to this queue position are acknowledged or removed
    settled: list[tuple[int, int]]
    """The ranges of queue positions above `upto` that are acknowledged or removed."""
    window: int  # the client's receive window in notifications; 0 while it is disconnected
    unreported: Unreported  # the dropped notifications that were not reported to the client yet
    places: list[SavedRange] = []
    """The ranges of queue positions reserved for new subscriptions' retained messages, in order."""
    given: list[Given] = []
    """The queued retained messages that may also arrive as live matches."""
    name: int = 0  # the session id that the client knows
    arriving: tuple[int, int] | None = None  # while the session moves here: (former slot, handover number)
    frozen_to: int | None = None  # while the session moves away: the destination's slot
    moved: bool = False  # whether the session has watermarks of its own from a migration (`marks.py`)
    aside: list[int] = []  # the numbers of the paused subscriptions
    has_set_aside: bool = False
    """Whether a subscription was ever paused.

    If so, a crash may have left a notification on disk twice, because pausing moves notifications.
    """
    owned: bool = False  # whether the session has ever belonged to a user
    receives: str | None = None  # the receive permission under which its rules built their state; None before any rule
    mqtt: MqttState | None = None  # the packet identifiers and will message, if an MQTT client has used the session
    context: dict[str, bool | int | float | str] = {}  # the values of the `$names` in its filters
    context_retained: list[int] = []  # the subscriptions that get retained messages again when `context` changes
    publishers: list[tuple[str, int]] | None = None
    """(publisher, instance) of the recent notifications. Earlier releases saved it instead of `digests`."""
    identity: str = ""  # the `Permission.identity` of the session's user
    digests: bytes | None = None  # hashes of the recent publishers' names (`RecentPublishers.digests`)
    reported: Unreported = {}  # the totals of the drops that were sent to `instance`, which may have missed the last
    shared_matches: list[Match] | None = None  # with `frozen_to`: `Residence.shared_matches`
    expects_reader: bool = False  # whether the state is `Reader.EXPECTED`
    blocks_all: bool = False  # `Settlement.blocks_all`
    retries: dict[int, Retry] = {}  # the delays of refused notifications, by queue position
    default_expires_s: int = 3600  # the broker's default for `expires_s`; the releases that did not save it had an hour
    takes_originals: bool = False  # `DurableSession.takes_originals`
    retransmitted: Retransmitted = {}  # for the subscriptions in `places`
    carried_upto: int = 0  # `SessionUsage.carried_upto`

    def expiry_under(self, default_s: int) -> int:
        """Return the session's `expires_s`. An SDK session that has the default follows it when it is raised."""
        has_default = self.mqtt is None and self.expires_s == self.default_expires_s
        return max(self.expires_s, default_s) if has_default else self.expires_s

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
"""Decodes {queue position: delivery count}."""
CARRIED = 0
"""Up to 0.26, this key among the stored delivery counts marked a queue that had moved. It is no position."""
