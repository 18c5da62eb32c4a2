"""Messages that keep a copy of a will at the coordinator while its connection point cannot store it.

See `cluster/connection_point/mqtt/will_copies.py`.
"""

from cluster.messages.base import Message

WillId = tuple[str, int, int]
"""The id of a will's publication: (client id, instance, sequence)."""


class CopyWill(Message, frozen=True, array_like=True, tag=101, gc=False):
    """Connection point to coordinator: keep this will for my replacement. A WillCopied message confirms it."""

    will: WillId
    note: bytes  # an encoded `WillNote`, which the coordinator does not read


class WillCopied(Message, frozen=True, array_like=True, tag=102, gc=False):
    """Coordinator to connection point: the copy of this will is in the coordinator's memory."""

    will: WillId


class DeleteWillCopy(Message, frozen=True, array_like=True, tag=103, gc=False):
    """Connection point to coordinator: this will is stored, or has ended."""

    will: WillId


class RestoreWill(Message, frozen=True, array_like=True, tag=104, gc=False):
    """Coordinator to the replacement of a connection point: its predecessor has left the copy of this will."""

    will: WillId
    note: bytes


WillMessage = CopyWill | WillCopied | DeleteWillCopy | RestoreWill
