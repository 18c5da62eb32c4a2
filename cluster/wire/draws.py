"""Hashes a publication's identity to its *draw*, which selects the same receiver when it is retransmitted."""

from hashlib import blake2b
from zlib import crc32

from cluster.messages import GroupMember, Run
from cluster.wire.columns import Column

_MASK = (1 << 64) - 1


def draws_of(run: Run) -> list[int]:
    """Return the draw of each publication. All readings of a split message have the same."""
    first = seed_of(run) + run.first_sequence
    return [mixed(first + (0 if run.split else offset) & _MASK) for offset in range(run.count)]


def draw_of_key(key: bytes) -> int:
    """Return the draw of all publications with this key, in a group with `per`."""
    return mixed(crc32(key))


def seed_of(run: Run) -> int:
    return int.from_bytes(blake2b(f"{run.instance} {run.publisher}".encode(), digest_size=8).digest())


def rank(member: GroupMember, draw: int, *, is_ready: bool = True) -> tuple[bool, bool, int]:
    """Return a member's rank for a draw. Of the members that may take a message, the highest gets it.

    Args:
        is_ready: Whether the member can take the message now. Only a message that is handed back asks that.
    """
    return member.is_connected, is_ready, weight(draw, member.name)


def weight[Bits: (int, Column)](draw: Bits, name: Bits) -> Bits:
    """Return a group member's weight for a draw. Among equally preferred members, the heaviest one wins."""
    return mixed(draw ^ name)


def mixed[Bits: (int, Column)](number: Bits) -> Bits:
    """Hash a 64-bit number with the SplitMix64 finaliser."""
    number = (number ^ number >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    number = (number ^ number >> 27) * 0x94D049BB133111EB & _MASK
    result: Bits = number ^ number >> 31
    return result
