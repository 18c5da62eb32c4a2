"""Parses the PROXY protocol header, in which a load balancer reports a client's real address.

Versions 1 (text) and 2 (binary) are supported, as specified in HAProxy's `doc/proxy-protocol.txt`. The optional fields
of version 2 (TLVs) are skipped. No SDK frame, MQTT packet, TLS record or HTTP GET starts like a header.
"""

import ipaddress
import struct
from collections.abc import Iterable
from functools import cache, partial
from typing import NamedTuple

from cluster.errors import CodecError

TEXT, BINARY = b"PROXY ", b"\r\n\r\n\x00\r\nQUIT\n"  # the signatures of versions 1 and 2
TEXT_BYTES = 107  # maximum size of a version 1 header
HEADER_BYTES = 4096
"""Maximum size of a version 2 header. The addresses take at most 52 bytes, and optional fields the rest."""
UNLISTED = "a PROXY header, but the sender is not listed in client_port.proxies"
"""The reason logged for a header that the connection point does not trust."""
NO_ADDRESS = TEXT + b"UNKNOWN\r\n"
"""The header of a connection that is made on nobody's behalf."""

_FIXED = struct.Struct("!12sBBH")  # signature, version and command, family and protocol, length of the rest
_LOCAL, _PROXY = 0x20, 0x21  # version 2 commands: the proxy's own connection, and a client's
_ADDRESS_BYTES = {0x11: 4, 0x21: 16}
"""The size of one address, for TCP over IPv4 and over IPv6."""
_WITHOUT_ADDRESS = (0x00, 0x31)
"""An unspecified protocol, and a Unix stream socket."""
_network = cache(partial(ipaddress.ip_network, strict=False))


class ProxyHeader(NamedTuple):
    size: int
    """The length of the header in bytes; 0 if the connection has no header."""
    source: str = ""
    """The client's IP address; "" if the proxy names none, as in its own health checks."""
    destination: str = ""
    """The IP address that the client has connected to."""


def is_listed(address: str, proxies: Iterable[str]) -> bool:
    """Return whether an IP address is among the addresses and networks of `client_port.proxies`."""
    return any(ipaddress.ip_address(address) in _network(one) for one in proxies)


def begins_header(data: bytes | memoryview) -> bool:
    """Return whether a connection's first bytes are those of a PROXY header."""
    return data[:4] in (TEXT[:4], BINARY[:4])


def parse_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of a connection. Return None if more bytes are needed.

    Raises:
        CodecError: The header is invalid or too long.
    """
    if not begins_header(data):
        return None if TEXT.startswith(data) or BINARY.startswith(data) else ProxyHeader(0)
    signature = TEXT if data[0] == TEXT[0] else BINARY
    if not signature.startswith(data[: len(signature)]):
        raise CodecError("a wrong signature")
    return _parse_text(data) if signature is TEXT else _parse_binary(data)


def _parse_text(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\r\n", 0, TEXT_BYTES)
    if end < 0:
        if len(data) >= TEXT_BYTES:
            raise CodecError(f"no end of line within {TEXT_BYTES} bytes")
        return None
    match data[:end].decode("ascii", "replace").split(" ")[1:]:
        case ["UNKNOWN", *_]:
            return ProxyHeader(end + 2)
        case ["TCP4" | "TCP6" as family, source, destination, *ports] if len(ports) == 2 and all(map(_is_port, ports)):
            if all((":" in one) == (family == "TCP6") and "%" not in one for one in (source, destination)):
                return ProxyHeader(end + 2, _address(source), _address(destination))
    raise CodecError(f"{data[:end]!r} is not PROXY TCP4 or TCP6 with two addresses and two ports")


def _parse_binary(data: bytes) -> ProxyHeader | None:
    if len(data) < _FIXED.size:
        return None
    _, command, family, length = _FIXED.unpack_from(data)
    size = _FIXED.size + length
    if command not in (_LOCAL, _PROXY):
        raise CodecError(f"unknown version or command {command:#04x}")
    if size > HEADER_BYTES:
        raise CodecError(f"{size} bytes, the limit is {HEADER_BYTES}")
    if len(data) < size:
        return None
    if command == _LOCAL or family in _WITHOUT_ADDRESS:
        return ProxyHeader(size)
    width = _ADDRESS_BYTES.get(family)
    if width is None:
        raise CodecError(f"address family and protocol {family:#04x} is not TCP")
    if length < 2 * width + 4:
        raise CodecError(f"{length} bytes are too few for two addresses and two ports")
    addresses = data[_FIXED.size :]
    return ProxyHeader(size, _address(addresses[:width]), _address(addresses[width : 2 * width]))


def _is_port(text: str) -> bool:
    return text.isdigit() and int(text) <= 65535


def _address(given: str | bytes) -> str:
    """Return an IP address in its usual form, so that one client always has the same address."""
    try:
        address = ipaddress.ip_address(given)
    except ValueError as error:
        raise CodecError(str(error)) from error
    return str(getattr(address, "ipv4_mapped", None) or address)
