"""Messages for recovering from a failed process, which a new process or a matcher's replica replaces.

All messages in flight between the layers are discarded, and the connection points retransmit. To do so, they keep
unacknowledged publications, their sessions' subscriptions, and each publisher's last delivered sequence number for
deduplication. The coordinator drives these steps:

    Gone      to all                close the lane to each failed process
    Recover   to all                discard earlier epochs and connect to the new view       reply: Installed
    Rebuild   to connection points  resend subscriptions to the new matchers                 reply: Rebuilt
              to exit points        stop writing, and look up each publisher in the output   reply: Rebuilt
    Resume    to connection points  retransmit unacknowledged publications and continue
"""

from cluster.messages.base import Message
from cluster.messages.membership import Member


class Recover(Message, frozen=True, array_like=True, tag=70, gc=False):
    """Coordinator to all broker processes, after a crash: discard all in-flight state, and adopt this cluster view."""

    epoch: int
    members: list[Member]
    owners: bytes  # see `Install.owners`
    replaced: list[tuple[str, int]]
    """(layer, slot) of the failed processes. Each has a replacement, except matchers whose replica took over."""


class Rebuild(Message, frozen=True, array_like=True, tag=71, gc=False):
    """Coordinator to connection points and exit points: all processes have reconnected, so restore the lost state.

    Connection points resend the subscriptions that the `replaced` matchers lost. Exit points that write a matched
    output look up which publications it already contains.
    """

    epoch: int
    replaced: list[tuple[str, int]]


class Rebuilt(Message, frozen=True, array_like=True, tag=72, gc=False):
    """Connection point or exit point to coordinator: the state lost in a crash has been restored.

    The reply to Rebuild. From a connection point, it means that the matchers have its subscriptions again. From an exit
    point, it means that it has read its matched output.
    """

    epoch: int


class Renew(Message, frozen=True, array_like=True, tag=73, gc=False):
    """Connection point to access point: discard the sender's earlier messages.

    Sent after a crash recovery. The connection point then resends them.
    """

    epoch: int


class Resume(Message, frozen=True, array_like=True, tag=74, gc=False):
    """Coordinator to connection points: the recovery is over, so retransmit unacknowledged publications."""

    epoch: int


RecoveryMessage = Recover | Rebuild | Rebuilt | Renew | Resume
