"""The messages of a view change. `cluster/coordinator/transition.py` has the protocol's rules.

The coordinator drives these steps, and the replies are on the right:

    Prepare   all slices connect their lanes to the next view                                       Prepared
    Begin     access points send Mark to all matchers, and then send changes to old and new owners
              matchers copy departing subscriptions, from the first Mark until the last             Ready
              exit points copy the state of departing publishers                                    Ready
    (The coordinator persists its decision. Any failure before this point leads to Abort.)
    Commit    connection points send Switch if the access points change, and reroute traffic        EpochDone
              access points send Switch to all matchers, which starts the next epoch                EpochDone
              matchers send StreamEnd to the exit points on Switch                                  EpochDone
              exit points hand over departing publishers on StreamEnd                               EpochDone
    Retire    all slices discard the old view, and removed slices leave                             Settled
    Abort     all slices discard the next view                                                      Settled
"""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message
from cluster.messages.membership import Member
from cluster.messages.subscriptions import SubscriptionChange


class Prepare(Message, frozen=True, array_like=True, tag=40, gc=False):
    """Coordinator to all slices of both views: connect to this next view. A new slice receives Install first."""

    epoch: int
    members: list[Member]
    owners: bytes


class Prepared(Message, frozen=True, array_like=True, tag=41, gc=False):
    """Slice to coordinator: all lanes of the next view are connected."""

    epoch: int


class Begin(Message, frozen=True, array_like=True, tag=42, gc=False):
    """Coordinator to access points and exit points: start copying the subscriptions and publisher state that move."""

    epoch: int
    park: bool
    """For `stop_swap`: access points buffer subscription changes until Retire, and publications from Switch on."""


class Mark(Message, frozen=True, array_like=True, tag=43, gc=False):
    """Access point to all matchers, in band: later subscription changes go to their owners in both views."""

    epoch: int


class GroupCopy(Message, frozen=True, array_like=True, tag=44, gc=False):
    """Old matcher to new owner: subscriptions of the moving key groups, including changes received before Mark."""

    epoch: int
    entries: list[SubscriptionChange]
    """The latest change of each subscription. An entry without a normal form is a removal."""


class GroupsTaken(Message, frozen=True, array_like=True, tag=45, gc=False):
    """New owner to old matcher: this many more entries are indexed, which grants credit to send as many again."""

    epoch: int
    entries: int


class GroupsEnd(Message, frozen=True, array_like=True, tag=46, gc=False):
    """Old matcher to new owner: the copy is complete. Includes a count and a checksum per key group for
    verification.
    """

    epoch: int
    groups: bytes
    """uint16 per key group: its number."""
    counts: bytes
    """uint32 per key group: its number of entries."""
    digests: bytes
    """uint64 per key group: the XOR of its entries' digests."""


class Ready(Message, frozen=True, array_like=True, tag=47, gc=False):
    """Matcher or exit point to coordinator: all incoming state has arrived, and all outgoing state is sent.

    `entries` and `bytes` count the subscriptions copied to this matcher.
    """

    epoch: int
    entries: int
    bytes: int


class Failed(Message, frozen=True, array_like=True, tag=48, gc=False):
    """Slice to coordinator: the view change failed here and must be aborted. `reason` is human-readable."""

    epoch: int
    reason: str


class Commit(Message, frozen=True, array_like=True, tag=49, gc=False):
    """Coordinator to all slices of both views: switch to the next view. A slice that is done repeats EpochDone."""

    epoch: int


class Switch(Message, frozen=True, array_like=True, tag=50, gc=False):
    """An in-band marker: later messages on this lane belong to the next epoch.

    Connection points send it to the access points of both views, and access points to the matchers of both views.
    """

    epoch: int
    ends: list[tuple[int, int]]
    """From an access point: (exit point, sequence number after its last publication of the old epoch) pairs."""


class StreamEnd(Message, frozen=True, array_like=True, tag=51, gc=False):
    """Matcher to exit point: the results for this access point and epoch end just before `sequence`."""

    epoch: int
    access_point: int
    sequence: int


class EpochEnd(Message, frozen=True, array_like=True, tag=52, gc=False):
    """Exit point to connection points: later messages belong to `epoch`. Acknowledged with EpochEnded."""

    epoch: int


class EpochEnded(Message, frozen=True, array_like=True, tag=53, gc=False):
    """Connection point to exit point: all messages before the EpochEnd have been processed."""

    epoch: int


class PublisherState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An exit point's state for one publisher, as transferred in a view change. See `exit_point/handover.py`."""

    publisher: str
    instance: int
    released: int
    pending: int
    """The number of released runs that are not acknowledged yet."""
    covered: int = -1
    refused: bytes = b""
    first: int = 1


class PublisherStates(Message, frozen=True, array_like=True, tag=54, gc=False):
    """Old exit point to new one: the state of the publishers that move. `last` marks the end of the old epoch."""

    epoch: int
    states: list[PublisherState]
    last: bool


class PublisherSettled(Message, frozen=True, array_like=True, tag=55, gc=False):
    """Old exit point to new one: the publisher's next `runs` pending runs are complete. See Acknowledge."""

    epoch: int
    publisher: str
    instance: int
    runs: int
    client: int
    upto: int
    rejected: list[tuple[int, str]]
    outcome: tuple[int, int, int] = (0, 0, 0)


class EpochDone(Message, frozen=True, array_like=True, tag=56, gc=False):
    """Slice to coordinator: all messages of the old epoch have been received and handled."""

    epoch: int


class Retire(Message, frozen=True, array_like=True, tag=57, gc=False):
    """Coordinator to all slices of both views: discard the old view. Slices that are not in the new view leave."""

    epoch: int


class Abort(Message, frozen=True, array_like=True, tag=58, gc=False):
    """Coordinator to all slices of both views: the view change is cancelled, so discard the next view."""

    epoch: int


class Settled(Message, frozen=True, array_like=True, tag=59, gc=False):
    """Slice to coordinator: the reply to Retire or Abort."""

    epoch: int


TransitionMessage = (
    Prepare
    | Prepared
    | Begin
    | Mark
    | GroupCopy
    | GroupsTaken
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
