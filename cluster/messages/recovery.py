"""A recovery: a process has died, and another incarnation of its slot has joined, or a copy stands in for it.

Everything on its way between the layers is dropped and sent again by the connection points. They keep publications
until they are acknowledged, the subscriptions of their sessions, and the last sequence of each publisher that they have
delivered, by which they know doubles.

    C -> all       Gone         of each that has died: let go of its lane
    C -> all       Recover      the view with the new incarnations; what belongs to earlier epochs is
                                forgotten, lanes are made                                              -> Installed
    C -> CPs       Rebuild      the subscriptions that new matchers must hold are sent again           -> Rebuilt
      and EPs, if they write    nothing is written any more: what each publisher has in the output is looked up
    C -> CPs       Resume       unacknowledged publications are sent again; everything goes on
"""

from __future__ import annotations

from cluster.messages.base import Message
from cluster.messages.membership import Member


class Recover(Message, frozen=True, array_like=True, tag=70, gc=False):
    """C -> every role: drop everything of earlier epochs, and serve this view.

    replaced: (layer, slot) of the slices that have died. Other processes play them in this view, except for matchers
              that a failover has taken out of it.
    """

    epoch: int
    members: list[Member]
    owners: bytes
    replaced: list[tuple[str, int]]


class Rebuild(Message, frozen=True, array_like=True, tag=71, gc=False):
    """C -> CPs: send your subscriptions again to matchers that have lost them. C -> EPs that write a matched output:
    look up what is in it. It is sent once all slices serve the epoch. replaced: as in Recover.
    """

    epoch: int
    replaced: list[tuple[str, int]]


class Rebuilt(Message, frozen=True, array_like=True, tag=72, gc=False):
    """CP -> C: the matchers hold every subscription of the sessions here. EP -> C: it knows what is written."""

    epoch: int


class Renew(Message, frozen=True, array_like=True, tag=73, gc=False):
    """CP -> AP, after Recover: ignore what I sent before this on this lane; I send it again."""

    epoch: int


class Resume(Message, frozen=True, array_like=True, tag=74, gc=False):
    """C -> CP: the recovery is over; send again what is not acknowledged, and go on."""

    epoch: int


RecoveryMessage = Recover | Rebuild | Rebuilt | Renew | Resume
