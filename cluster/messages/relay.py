"""Messages from one connection point to others. There are no lanes between them, so an access point passes them on."""

from __future__ import annotations

from cluster.messages.base import Message
from cluster.messages.broker_figures import AboutFigures
from cluster.messages.forwarded import AboutClient
from cluster.messages.handover import AboutSession
from cluster.messages.valid import AboutValid


class Relay(Message, frozen=True, array_like=True, tag=100, gc=False):
    """CP -> AP -> the CPs in the slots `receivers`, of which the access point leaves out those that it has no lane to.

    sender: the slot of the connection point that says this.
    """

    sender: int
    receivers: list[int]
    content: AboutValid | AboutSession | AboutClient | AboutFigures
