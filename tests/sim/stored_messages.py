"""Checks the invariants of the message store (`docs/internals/message-store.md`) while the swarm or the explorer runs.

    after each commit            Each unsettled position on the disk has its message.
    at each tick of a store      The counts of holders and the bytes equal a recount. A block does not keep messages
                                 that no queue refers to for longer than its rewrite may be put off.
    once the queues are empty    No message remains in memory or on a disk.

The checks count the references themselves, and do not trust the store's own records.
"""

from collections import Counter
from contextlib import nullcontext
from functools import lru_cache
from itertools import chain

from cluster.connection_point.durable import message_store
from cluster.connection_point.durable.entries import MESSAGE_BYTES
from cluster.connection_point.durable.formats import decode_block, references_in
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.state import decode_state
from cluster.connection_point.journal import ASIDE, Append, RemoveBlock, SaveBlock
from cluster.testing.session_disk import SessionDisk
from tests.sim.client import require

REWRITE_AFTER_TICKS = 3
"""Replaces the hour after which a block with few freed messages is rewritten, so that runs reach that too."""
GRACE_TICKS = 3
"""An acknowledgement may wait for a batch, and a rewrite for the next one."""


@lru_cache(maxsize=4096)
def _sizes_in(block):
    """Return the size of each message of a stored block, by number."""
    return {block.first + at: len(one[2]) + MESSAGE_BYTES for at, one in decode_block(block.messages).items()}


@lru_cache(maxsize=4096)
def _numbers_in(segment):
    return [number for number, _ in references_in(segment)]


def _stored_numbers(disk):
    return set(chain.from_iterable(map(_sizes_in, disk._blocks.values())))


def check_references_on_disk(disk, sessions):
    """Check that each unsettled position of these sessions has its message."""
    stored = _stored_numbers(disk)
    for rows in filter(None, map(disk._sessions.get, sessions)):
        for first, _, segment in rows.segments.values():
            if first >= ASIDE or stored.issuperset(_numbers_in(segment)):  # a paused queue stores no removals
                continue
            state = decode_state(rows.state)
            for position, number in enumerate(_numbers_in(segment), first):
                is_settled = position <= max(state.upto, rows.upto) or any(
                    low <= position <= high for low, high in state.settled
                )
                require(
                    is_settled or number in stored, f"freed: the disk lacks position {position} of {state.client_id}"
                )


def check_holders(resident_sessions):
    """Check a store against its queues, and return the numbers of the messages that they refer to."""
    store, references, envelope_bytes = resident_sessions.messages, Counter(), 0
    for session in (*resident_sessions, *resident_sessions.arriving):
        for one in chain(session.queue.entries.values(), session.paused.entries.values()):
            references[one.message] += 1
            envelope_bytes += one.envelope.size
    known = {*store._new, *(one for block in store._blocks.values() for one in block.messages.values())}
    freed = sorted(one.number for one in references.keys() - known)
    require(not freed, f"freed: queues refer to the messages {freed}")
    wrong = sorted((one.number, one.holders, references[one]) for one in known if one.holders != references[one])
    require(not wrong, f"holders: these (message, holders, references) differ: {wrong[:5]}")
    recount = envelope_bytes + sum(one.size for one in references)
    require(store.bytes == recount, f"holders: the store counts {store.bytes} bytes, and holds {recount}")
    return {one.number for one in references}


class StoredMessages:
    """Watches the message stores and the disks of a run.

    blaming: returns a context that records a violation. By default, a violation ends the run.
    """

    def __init__(self, run, blaming=nullcontext):
        self._network, self._blaming = run.network, blaming
        self._overdue = {}
        """By peer and stored block: for how many ticks it has had an unused message, and been a quarter unused."""
        run.patch(message_store, "REWRITE_AFTER_S", REWRITE_AFTER_TICKS)
        sync, tick = SessionDisk.sync, MessageStore.tick
        run.patch(SessionDisk, "sync", lambda *given: self._sync(sync, *given))
        run.patch(MessageStore, "tick", lambda store: (self._check(store), tick(store)))

    def _sync(self, sync, disk, count=None):
        """Commit one batch at a time, because a crash can follow any of them."""
        upto = None
        for _ in range(disk.waiting if count is None else min(count, disk.waiting)):
            writes = disk._waiting[0].writes
            frees = any(type(one) in (SaveBlock, RemoveBlock) and one.first in disk._blocks for one in writes)
            upto = sync(disk, 1)
            if sessions := disk._sessions if frees else [one.session for one in writes if type(one) is Append]:
                with self._blaming():
                    check_references_on_disk(disk, sessions)
        return upto

    def _check(self, store):
        for peer, parts in self._network.parts().items():
            if parts.resident_sessions.messages is store:
                with self._blaming():
                    referenced = check_holders(parts.resident_sessions)
                    if not parts.journal.pending and not parts.journal.waits_for:  # a slow disk excuses the store
                        self._check_rewrites(peer, store, referenced)

    def _check_rewrites(self, peer, store, referenced):
        former_store, before = self._overdue.get(peer, (None, {}))
        before, now = before if former_store is store else {}, {}  # a restarted store begins to count again
        self._overdue[peer] = store, now
        for block in self._network.assembly.session_disks[peer]._blocks.values():
            sizes = _sizes_in(block)
            if unused := sizes.keys() - referenced:
                is_urgent = 4 * sum(sizes[number] for number in unused) >= sum(sizes.values())
                ticks, urgent_ticks = before.get(block, (0, 0))
                now[block] = ticks + 1, urgent_ticks + is_urgent
                is_in_time = ticks < REWRITE_AFTER_TICKS + GRACE_TICKS and urgent_ticks < GRACE_TICKS
                require(is_in_time, f"kept: the disk of {peer} keeps the messages {sorted(unused)}")

    def unrest(self):
        """Return where a message remains, or None. Call this once all queues are empty."""
        for peer, parts in self._network.parts().items():
            store = parts.resident_sessions.messages
            if len(store) or store.bytes or store._blocks:
                return f"{peer} keeps {len(store)} messages in memory"
        for peer, disk in self._network.assembly.session_disks.items():
            if disk._blocks:
                return f"the disk of {peer} keeps the messages {sorted(_stored_numbers(disk))}"
        return None
