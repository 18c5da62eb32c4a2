"""The envelope for messages between connection points, which have no direct lanes to each other."""

from __future__ import annotations

from cluster.messages.base import Message
from cluster.messages.broker_figures import AboutFigures
from cluster.messages.forwarded import AboutClient
from cluster.messages.handover import AboutSession
from cluster.messages.valid import AboutValid


class Relay(Message, frozen=True, array_like=True, tag=100, gc=False):
    """A message that an access point forwards from the connection point in slot `sender` to those in `receivers`.

    The access point skips receivers to which it has no lane.
    """

    sender: int
    receivers: list[int]
    content: AboutValid | AboutSession | AboutClient | AboutFigures
