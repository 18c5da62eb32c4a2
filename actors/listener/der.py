"""Reads the few fields that the broker needs from certificates and revocation lists that OpenSSL has accepted.

The DER is parsed by hand, because importing `cryptography` costs 20 MB per process.
"""

from __future__ import annotations

import base64
import ipaddress
import math
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

_ALTERNATIVE_NAMES = bytes.fromhex("551d11")
"""The object identifier of the extension subjectAltName."""
_INTEGER, _UTC_TIME, _GENERALISED_TIME, _SEQUENCE = 0x02, 0x17, 0x18, 0x30  # tags (RFC 5280)
_VERSION, _EXTENSIONS, _DNS_NAME, _IP_ADDRESS = 0xA0, 0xA3, 0x82, 0x87

Element = tuple[int, bytes]  # the tag and the content


class Certificate(NamedTuple):
    serial: bytes
    issuer: bytes
    start_s: float
    end_s: float
    subject: bytes
    key: bytes

    @classmethod
    def of(cls, der: bytes) -> Certificate:
        serial, _, issuer, validity, subject, key, *_ = (field for tag, field in _fields(der) if tag != _VERSION)
        start_s, end_s = map(_seconds, _elements(validity))
        return cls(serial, issuer, start_s, end_s, subject, key)


class RevocationList(NamedTuple):
    issuer: bytes
    end_s: float  # its next update, after which OpenSSL refuses all of the issuer's certificates
    entries: bytes

    @classmethod
    def of(cls, der: bytes) -> RevocationList:
        _, (_, issuer), _, *rest = (one for one in _fields(der) if one[0] != _INTEGER)  # the version is optional
        end_s = next((_seconds(one) for one in rest if one[0] in (_UTC_TIME, _GENERALISED_TIME)), math.inf)
        return cls(issuer, end_s, next((content for tag, content in rest if tag == _SEQUENCE), b""))

    def serials(self) -> Iterator[bytes]:
        return (_elements(entry)[0][1] for _, entry in _elements(self.entries))


def blocks_in(text: str, label: str = "CERTIFICATE") -> list[bytes]:
    """Return the DER of each PEM block with this label."""
    return [base64.b64decode(part.partition("-----END")[0]) for part in text.split(f"-----BEGIN {label}-----")[1:]]


def common_name_in(name: bytes) -> str:
    pairs = (_elements(pair) for _, part in _elements(name) for _, pair in _elements(part))
    return next((value.decode(errors="replace") for (_, kind), (_, value) in pairs if kind == b"\x55\x04\x03"), "")


def hosts_of(certificate: bytes) -> list[str]:
    """Return the DNS names and IP addresses of a certificate."""
    for tag, field in _fields(certificate):
        for _, extension in _elements(_elements(field)[0][1]) if tag == _EXTENSIONS else []:
            (_, identifier), *_, (_, value) = _elements(extension)
            if identifier == _ALTERNATIVE_NAMES:
                return [
                    name.decode("ascii", "replace") if kind == _DNS_NAME else str(ipaddress.ip_address(name))
                    for kind, name in _elements(_elements(value)[0][1])
                    if kind in (_DNS_NAME, _IP_ADDRESS)
                ]
    return []


def _seconds(time: Element) -> float:
    tag, text = time[0], time[1].decode("ascii")
    if tag == _UTC_TIME:
        text = ("19" if text >= "50" else "20") + text
    return datetime.fromisoformat(f"{text[:8]}T{text[8:14]}").replace(tzinfo=UTC).timestamp()


def _fields(der: bytes) -> list[Element]:
    """Return the elements of the signed part."""
    (_, whole), *_ = _elements(der)
    (_, signed), *_ = _elements(whole)
    return _elements(signed)


def _elements(der: bytes) -> list[Element]:
    found = []
    at = 0
    while at < len(der):
        tag, size = der[at], der[at + 1]
        at += 2
        if size & 0x80:  # long form: the low bits give the number of length bytes
            digits = size & 0x7F
            size = int.from_bytes(der[at : at + digits], "big")
            at += digits
        found.append((tag, der[at : at + size]))
        at += size
    return found
