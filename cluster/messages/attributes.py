"""The attributes and types of recent publications: a connection point asks, through the coordinator, and one matcher
of each copy answers. With them the connection point tells a client whether its filter can match what is published."""

from __future__ import annotations

from cluster.messages.base import Message


class AskSeen(Message, frozen=True, array_like=True, tag=93, gc=False):
    """CP -> C -> one matcher of each copy: which attributes did recent publications have?"""


class SeenLately(Message, frozen=True, array_like=True, tag=94, gc=False):
    """M -> C -> the CPs that have asked. seen: `cluster.language.Seen`, as msgpack."""

    seen: bytes


AttributeMessage = AskSeen | SeenLately
