"""The messages that change the cluster's membership view. `cluster/coordinator/transition.py` has the rules.

The coordinator drives these steps, and the replies are on the right:

    Prepare   all slices connect their lanes to the next view                                       Prepared
    Begin     access points send Mark to all matchers, and then send changes to old and new owners
              matchers copy departing subscriptions, from the first Mark until the last             Ready
              exit points copy the state of departing publishers                                    Ready
    (The coordinator persists its decision. Any failure before this point leads to Abort.)
    Commit    connection points send Switch if the access points change, and reroute traffic        EpochDone
              access points send Switch to all matchers, which starts the next epoch                EpochDone
              one matcher for each Switch sends StreamEnd to the exit points                        EpochDone
              exit points hand over departing publishers on StreamEnd                               EpochDone
    Retire    all slices discard the old view, and removed slices leave                             Settled
    Abort     all slices discard the next view                                                      Settled
"""

import msgspec

from cluster.messages.base import Message
from cluster.messages.membership import Member
from cluster.messages.subscriptions import SubscriptionChange

_ENTRIES = msgspec.msgpack.Decoder(list[SubscriptionChange])


class Prepare(Message, frozen=True, array_like=True, tag=40, gc=False):
    """Coordinator to all old and new members: connect to the processes of this proposed cluster view."""

    epoch: int
    members: list[Member]
    compressed_owners: bytes
    """`Install.owners`, compressed with zlib. Every slice gets it, and 32 workers would otherwise need 32 MiB."""
    is_urgent: bool = False
    """Whether the cluster is saturated, so that the matchers put the copy of key groups before the latency."""


class Prepared(Message, frozen=True, array_like=True, tag=41, gc=False):
    """Broker process to coordinator: it is connected to all its peers in the proposed cluster view."""

    epoch: int


class Begin(Message, frozen=True, array_like=True, tag=42, gc=False):
    """Coordinator to access points and exit points: start copying the subscriptions and publisher state that move."""

    epoch: int


class Mark(Message, frozen=True, array_like=True, tag=43, gc=False):
    """Access point to all matchers: marks the start of a subscription migration.

    From here on, changes to a migrating subscription go to both its old and its new matcher.
    """

    epoch: int


class GroupCopy(Message, frozen=True, array_like=True, tag=44, gc=False):
    """Matcher to matcher: subscriptions that move to the receiver, or changes made to them during the move."""

    epoch: int
    encoded_entries: bytes
    """The latest change of each subscription. The receiver decodes them only when it has time to index them."""
    statistics: bytes | None = None
    """With the first chunk: what the sender's index has learnt about the publications (`Index.export_statistics`)."""

    @classmethod
    def of(cls, epoch: int, entries: list[SubscriptionChange], statistics: bytes | None = None) -> GroupCopy:
        return cls(epoch, msgspec.msgpack.encode(entries), statistics)

    def entries(self) -> list[SubscriptionChange]:
        """Return the decoded changes. One without a filter (`normal_form`) is a removal."""
        return _ENTRIES.decode(self.encoded_entries)


class GroupsEnd(Message, frozen=True, array_like=True, tag=46, gc=False):
    """Source matcher to target matcher: all migrating subscriptions have been sent."""

    epoch: int
    entries: int
    """The number of entries in all GroupCopy messages to this target."""
    checksum: int
    """The sum of the CRC-32 values of their `encoded_entries`."""


class Ready(Message, frozen=True, array_like=True, tag=47, gc=False):
    """Matcher or exit point to coordinator: its state transfer is complete, so the new cluster view can be committed.

    `entries` and `bytes` count the subscriptions copied to this matcher.
    """

    epoch: int
    entries: int
    bytes: int


class Failed(Message, frozen=True, array_like=True, tag=48, gc=False):
    """Broker process to coordinator: the view change failed here and must be aborted. `reason` is human-readable."""

    epoch: int
    reason: str


class Commit(Message, frozen=True, array_like=True, tag=49, gc=False):
    """Coordinator to all old and new members: switch to the proposed cluster view. Safe to repeat."""

    epoch: int


class Switch(Message, frozen=True, array_like=True, tag=50, gc=False):
    """An in-band marker: later messages on this link (lane) are routed by the next cluster view.

    Connection points send it to the access points of both views, and access points to the matchers of both views.
    """

    epoch: int
    ends: list[tuple[int, int]]
    """Where the old view's publications end, as (exit point slot, next sequence number) pairs.

    Set only by access points.
    """


class StreamEnd(Message, frozen=True, array_like=True, tag=51, gc=False):
    """Matcher to exit point: marks the end of one access point's results for the old cluster view.

    `epoch` is that view, and `sequence` is the number after its last publication. Results of other matchers
    can still follow.
    """

    epoch: int
    access_point: int
    sequence: int


class EpochEnd(Message, frozen=True, array_like=True, tag=52, gc=False):
    """Exit point to connection points: later messages belong to cluster view `epoch`. The reply is EpochEnded."""

    epoch: int


class EpochEnded(Message, frozen=True, array_like=True, tag=53, gc=False):
    """Connection point to exit point: all its messages sent under the old cluster view have been processed."""

    epoch: int


class PublisherState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publisher's deduplication state, as sent to its new exit point during scaling. See `exit_point/handover.py`."""

    publisher: str
    instance: int
    released: int  # the last sequence number passed on for delivery; anything up to it is a duplicate
    pending: int
    """The number of this publisher's publication batches (runs) that are forwarded but not yet acknowledged."""
    covered: int = -1  # the last sequence number recorded in the matched output, or -1 for none
    refused: bytes = b""  # the packed sequence numbers of rejected publications that may still be retransmitted
    first: int = 1  # the first sequence number seen from this publisher
    accepted_us: int = 0  # the acceptance time of the last released run whose time was not adjusted
    accepted: int = 0  # that run's last sequence number
    accepted_by: int = 0  # the client key of the session that published that run
    home: int | None = None  # see `Run.home`


class PublisherStates(Message, frozen=True, array_like=True, tag=54, gc=False):
    """Old exit point to new one: the state of the publishers that move. `last` means that the handover is complete."""

    epoch: int
    states: list[PublisherState]
    last: bool


class PublisherSettled(Message, frozen=True, array_like=True, tag=55, gc=False):
    """Old exit point to new one: more publications of a migrated publisher can be acknowledged.

    `runs` is the number of groups of consecutive publications, taken in order.
    """

    epoch: int
    publisher: str
    instance: int
    runs: int
    client: int  # the client key to which the acknowledgement goes
    upto: int  # the last sequence number to acknowledge
    rejected: list[tuple[int, str]]  # (sequence number, reason)
    outcome: tuple[int, int, int] = (0, 0, 0)  # the numbers of matched, malformed and duplicate publications
    home: int | None = None  # see `Run.home`


class EpochDone(Message, frozen=True, array_like=True, tag=56, gc=False):
    """Broker process to coordinator: all messages sent under the old cluster view have been received and handled."""

    epoch: int


class Retire(Message, frozen=True, array_like=True, tag=57, gc=False):
    """Coordinator to all old and new members: discard the old cluster view. Processes not in the new one leave."""

    epoch: int


class Abort(Message, frozen=True, array_like=True, tag=58, gc=False):
    """Coordinator to all old and new members: the membership change is cancelled, so discard the proposed view."""

    epoch: int


class Settled(Message, frozen=True, array_like=True, tag=59, gc=False):
    """Broker process to coordinator: the view change is finished here.

    The process has discarded the old view after a commit, or the proposed view after an abort.
    """

    epoch: int


TransitionMessage = (
    Prepare
    | Prepared
    | Begin
    | Mark
    | GroupCopy
    | GroupsEnd
    | Ready
    | Failed
    | Commit
    | Switch
    | StreamEnd
    | EpochEnd
    | EpochEnded
    | PublisherStates
    | PublisherSettled
    | EpochDone
    | Retire
    | Abort
    | Settled
)
