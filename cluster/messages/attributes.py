"""Messages that fetch the attribute names and types of recent publications from the matchers.

A connection point uses them to report whether a client's filter can match what is being published.
"""

from cluster.messages.base import Message


class AskSeen(Message, frozen=True, array_like=True, tag=93, gc=False):
    """Request the attributes of recent publications. The coordinator forwards it to one matcher per replica set."""


class SeenLately(Message, frozen=True, array_like=True, tag=94, gc=False):
    """A matcher's sample of recently published attributes: a `cluster.language.Seen` in msgpack."""

    seen: bytes


AttributeMessage = AskSeen | SeenLately
