"""Keeps copies of the wills that connection points cannot store, and passes them to a crashed one's replacement.

The copies are only in memory, because the coordinator's disk or store is usually the one that has failed. Each
connection point limits its copies, and repeats them to a new coordinator (`connection_point/mqtt/will_copies.py`).

A copy belongs to a slot, not to a process. It stays until a process in that slot deletes it, so it also survives a
replacement that crashes before it can write.
"""

from cluster.messages import CopyWill, DeleteWillCopy, Instruction, Peer, RestoreWill, Send, WillCopied
from cluster.messages.wills import WillId


class UnstoredWills:
    def __init__(self) -> None:
        self._notes: dict[Peer, dict[WillId, bytes]] = {}  # by connection point, oldest first

    def handle(self, peer: Peer, message: CopyWill | DeleteWillCopy) -> list[Instruction]:
        notes = self._notes.setdefault(peer, {})
        if isinstance(message, DeleteWillCopy):
            notes.pop(message.will, None)
            return []
        notes[message.will] = message.note
        return [Send(peer, WillCopied(message.will))]

    def joined(self, peer: Peer, *, is_replacement: bool) -> list[Instruction]:
        """Return the messages for a process that has joined this coordinator for the first time.

        A slot that was given up has no copies to pass on, because a connection point leaves only without wills.
        """
        if not is_replacement:
            self._notes.pop(peer, None)
        return [Send(peer, RestoreWill(will, note)) for will, note in self._notes.get(peer, {}).items()]
