"""A view change: what is said to whom, and how it is answered. The rules are in `cluster/coordinator/transition.py`.

C -> all       Prepare      the next view; everyone makes its lanes to it          -> Prepared
C -> AP, EP    Begin        AP: Mark to all matchers, from here changes go to both owners
                            M:  the first Mark starts the copy of what moves away, the last one ends it -> Ready
                            EP: copies what it knows of publishers that move away  -> Ready
(C's disk)                  the decision; before it anything that fails leads to Abort
C -> all       Commit       CP: if access points change, Switch to them, and traffic goes the new way  -> EpochDone
                            AP: Switch to all matchers, what follows is of the next epoch              -> EpochDone
                            M:  at Switch, StreamEnd to the exit points                                -> EpochDone
                            EP: at StreamEnd, hands over publishers that moved                         -> EpochDone
C -> all       Retire       the former view is forgotten, leavers leave            -> Settled
C -> all       Abort        the next view is forgotten                             -> Settled
"""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message
from cluster.messages.membership import Member
from cluster.messages.subscriptions import SubscriptionChange


class Prepare(Message, frozen=True, array_like=True, tag=40, gc=False):
    """C -> every role of the present or the next view: this is the next one. A newcomer has had Install before."""

    epoch: int
    members: list[Member]
    owners: bytes


class Prepared(Message, frozen=True, array_like=True, tag=41, gc=False):
    """Any role -> C: the lanes of the next view are up."""

    epoch: int


class Begin(Message, frozen=True, array_like=True, tag=42, gc=False):
    """C -> APs and EPs, when all are prepared: begin to copy the subscriptions and publishers that move.

    park: with the strategy `stop_swap`: access points hold back changes of subscriptions from here to Retire, and
          publications from Switch to Retire.
    """

    epoch: int
    park: bool


class Mark(Message, frozen=True, array_like=True, tag=43, gc=False):
    """AP -> every matcher of either view, in band: changes behind it go to the owners of both views."""

    epoch: int


class GroupCopy(Message, frozen=True, array_like=True, tag=44, gc=False):
    """Matcher -> the next owner: subscriptions of key groups that move, and changes that came before the access point's
    Mark.

    entries: the last change of each subscription; one without a normal form was removed.
    """

    epoch: int
    entries: list[SubscriptionChange]


class GroupsTaken(Message, frozen=True, array_like=True, tag=45, gc=False):
    """Next owner -> matcher that copies: so many more entries are in the index, and as many more may be sent."""

    epoch: int
    entries: int


class GroupsEnd(Message, frozen=True, array_like=True, tag=46, gc=False):
    """Matcher -> next owner: every entry was sent. For each key group the number of entries and a digest, to be
    checked.

    groups: uint16 each. counts: uint32 each. digests: uint64 each, the xor of the entries' own.
    """

    epoch: int
    groups: bytes
    counts: bytes
    digests: bytes


class Ready(Message, frozen=True, array_like=True, tag=47, gc=False):
    """Matcher or EP -> C: everything that moves to me has come, and everything that moves away is sent.

    entries, bytes: of subscriptions that were copied to this matcher.
    """

    epoch: int
    entries: int
    bytes: int


class Failed(Message, frozen=True, array_like=True, tag=48, gc=False):
    """Any role -> C: I cannot do my part of this view change, which must be aborted. reason: for people."""

    epoch: int
    reason: str


class Commit(Message, frozen=True, array_like=True, tag=49, gc=False):
    """C -> every role of either view: the next view is decided. A role that has finished its part answers EpochDone
    (again)."""

    epoch: int


class Switch(Message, frozen=True, array_like=True, tag=50, gc=False):
    """CP -> APs of either view, AP -> matchers of either view, in band: what follows on this lane is of the next epoch.

    ends: from an AP, per exit point of the former view: the sequence behind its last publication of that epoch.
    """

    epoch: int
    ends: list[tuple[int, int]]


class StreamEnd(Message, frozen=True, array_like=True, tag=51, gc=False):
    """Matcher -> EP: its results of this access point in this epoch end before `sequence`."""

    epoch: int
    access_point: int
    sequence: int


class EpochEnd(Message, frozen=True, array_like=True, tag=52, gc=False):
    """EP -> CPs: what I send after this is of `epoch`. Answer EpochEnded when you have taken everything before it."""

    epoch: int


class EpochEnded(Message, frozen=True, array_like=True, tag=53, gc=False):
    """CP -> EP: the answer to EpochEnd."""

    epoch: int


class PublisherState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an exit point knows of a publisher; the fields are those of `exit_point/handover.py: Publisher`.

    pending: how many released runs are not acknowledged yet.
    """

    publisher: str
    instance: int
    released: int
    pending: int
    covered: int = -1
    refused: bytes = b""
    first: int = 1


class PublisherStates(Message, frozen=True, array_like=True, tag=54, gc=False):
    """EP -> the EP that follows it for these publishers. last: nothing of the former epoch comes after this."""

    epoch: int
    states: list[PublisherState]
    last: bool


class PublisherSettled(Message, frozen=True, array_like=True, tag=55, gc=False):
    """EP -> the EP that follows it: the next `runs` pending ones of this publisher are done; see Acknowledge."""

    epoch: int
    publisher: str
    instance: int
    runs: int
    client: int
    upto: int
    rejected: list[tuple[int, str]]
    outcome: tuple[int, int, int] = (0, 0, 0)


class EpochDone(Message, frozen=True, array_like=True, tag=56, gc=False):
    """Any role -> C: everything of the former epoch has come to me and is handled."""

    epoch: int


class Retire(Message, frozen=True, array_like=True, tag=57, gc=False):
    """C -> every role of either view: forget the former view. A role that is not in the new one leaves."""

    epoch: int


class Abort(Message, frozen=True, array_like=True, tag=58, gc=False):
    """C -> every role of either view: the view change is given up; forget the next view."""

    epoch: int


class Settled(Message, frozen=True, array_like=True, tag=59, gc=False):
    """Any role -> C: the answer to Retire and Abort."""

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
