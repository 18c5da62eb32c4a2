"""Reads the key exchanges that a TLS client offers in its first message (RFC 8446, sections 4.1.2 and 4.2)."""

import struct
from typing import NamedTuple

P_256, TLS_1_3 = 0x17, 0x0304
SLOW_GROUPS = frozenset({0x18, 0x19, 0x1E, 0x1F, 0x20, 0x21, *range(0x100, 0x105)})
"""P-384, P-521, X448, the Brainpool curves and the finite fields, which take 5 to 100 times as long as P-256."""
_GROUPS, _VERSIONS, _RESUMPTION_MODES, _KEY_SHARES = 10, 43, 45, 51  # extension types
_FIXED_BYTES = 4 + 2 + 32  # the handshake's header, the version and the random number
_ENTRY = struct.Struct("!HH")  # the type and the length


class ClientHello(NamedTuple):
    groups: list[int]
    """The key exchanges that the client supports."""
    shares: list[int] | None
    """Those for which it has sent a key already, or None if it does not speak TLS 1.3."""
    can_resume: bool = False
    """Whether it can use the tickets of TLS 1.3."""

    @property
    def should_use_p_256(self) -> bool:
        """Whether the client supports P-256, and has sent no key that is as cheap or that resists quantum computers."""
        return P_256 in self.groups and SLOW_GROUPS.issuperset(self.shares or ())


def read_hello(data: bytes) -> ClientHello | None:
    """Return the offers in a client's first bytes, or None unless their first record holds a whole ClientHello."""
    try:
        record, _ = _vector(data, 3, 2)
        at = _FIXED_BYTES
        for length_bytes in (1, 2, 1):  # skip the session id, the cipher suites and the compression methods
            _, at = _vector(record, at, length_bytes)
        extensions = _entries(_vector(record, at, 2)[0])
        groups, versions = _numbers(extensions.get(_GROUPS, b"")[2:]), _numbers(extensions.get(_VERSIONS, b"")[1:])
        shares = list(_entries(extensions.get(_KEY_SHARES, b"")[2:]))  # each of the three begins with its length
    except ValueError, struct.error:
        return None
    return ClientHello(groups, shares if TLS_1_3 in versions else None, _RESUMPTION_MODES in extensions)


def _numbers(data: bytes) -> list[int]:
    return list(struct.unpack(f"!{len(data) // 2}H", data))


def _vector(data: bytes, at: int, length_bytes: int) -> tuple[bytes, int]:
    """Return the bytes that follow the length at `at`, and their end."""
    begin = at + length_bytes
    end = begin + int.from_bytes(data[at:begin])
    if end > len(data):
        raise ValueError("incomplete")
    return data[begin:end], end


def _entries(data: bytes) -> dict[int, bytes]:
    """Split a list whose entries have a type, a length and content."""
    found, at = {}, 0
    while at < len(data):
        kind, size = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size + size
        found[kind] = data[at - size : at]
    if at > len(data):
        raise ValueError("incomplete")
    return found
