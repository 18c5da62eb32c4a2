"""The base class of messages between the cluster's processes."""

import msgspec


class Message(msgspec.Struct, frozen=True, array_like=True, tag_field="message", gc=False):
    """A message between two processes of the cluster. Each is sent in its own frame on their link (lane)."""
