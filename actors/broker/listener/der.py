"""Reads the few fields that the broker needs from certificates and revocation lists that OpenSSL has accepted.

The DER is parsed by hand, because `cryptography.x509` refuses files that OpenSSL accepts: an
underscore in a PrintableString, a default that is written out, null parameters of ECDSA. `ssl` describes no revocation
list, and of a chain only the peer's own certificate.
"""

import base64
import ipaddress
import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

# The object identifiers of extensions (RFC 5280).
_ALTERNATIVE_NAMES, _SUBJECT_KEY, _AUTHORITY_KEY = map(bytes.fromhex, ("551d11", "551d0e", "551d23"))
_REASON, _DELTA, _DISTRIBUTION_POINT = map(bytes.fromhex, ("551d15", "551d1b", "551d1c"))
_TEMPORARY_REASONS = bytes.fromhex("0a0106"), bytes.fromhex("0a0108")  # certificateHold, removeFromCRL
_INTEGER, _UTC_TIME, _GENERALISED_TIME, _SEQUENCE = 0x02, 0x17, 0x18, 0x30  # tags (RFC 5280)
_VERSION, _EXTENSIONS, _DNS_NAME, _IP_ADDRESS = 0xA0, 0xA3, 0x82, 0x87
_LIST_EXTENSIONS, _KEY_IDENTIFIER = 0xA0, 0x80

_ENCODINGS = {0x14: "latin-1", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}  # by a string's tag
_COMMON_NAME = bytes.fromhex("550403")

Element = tuple[int, bytes]  # the tag and the content
Name = tuple[tuple[bytes, str], ...]  # (object identifier, value)


class Certificate(NamedTuple):
    serial: bytes
    issuer: Name
    start_s: float
    end_s: float
    subject: Name
    key: bytes
    key_id: bytes
    issuer_key_id: bytes
    """The identifiers of the subject's and the issuer's key, which distinguish authorities of one name, or b""."""

    @classmethod
    def of(cls, der: bytes) -> Certificate:
        fields = _fields(der)
        serial, _, issuer, validity, subject, key, *_ = (field for tag, field in fields if tag != _VERSION)
        start_s, end_s = map(_seconds, _elements(validity))
        extensions = _extensions_in(fields, _EXTENSIONS)
        key_id = next((content for _, content in _elements(extensions.get(_SUBJECT_KEY, b""))), b"")
        return cls(serial, _name(issuer), start_s, end_s, _name(subject), key, key_id, _issuer_key_id(extensions))


class RevocationList(NamedTuple):
    issuer: Name
    start_s: float
    end_s: float  # its next update, after which OpenSSL refuses all of the issuer's certificates
    entries: bytes
    issuer_key_id: bytes  # or b""
    scope: bytes  # the encoded distribution point to which it is limited, or b""
    is_delta: bool  # whether it has only the changes since another list

    @classmethod
    def of(cls, der: bytes) -> RevocationList:
        _, (_, issuer), start, *rest = (one for one in _fields(der) if one[0] != _INTEGER)  # the version is optional
        end_s = next((_seconds(one) for one in rest if one[0] in (_UTC_TIME, _GENERALISED_TIME)), math.inf)
        entries = next((content for tag, content in rest if tag == _SEQUENCE), b"")
        extensions = _extensions_in(rest, _LIST_EXTENSIONS)
        key_id, scope = _issuer_key_id(extensions), extensions.get(_DISTRIBUTION_POINT, b"")
        return cls(_name(issuer), _seconds(start), end_s, entries, key_id, scope, _DELTA in extensions)

    def serials(self, *, with_holds: bool = True) -> Iterator[bytes]:
        """Yield the revoked serial numbers. A *hold* is a revocation that a later list can lift."""
        for _, entry in _elements(self.entries):
            (_, serial), _, *extensions = _elements(entry)
            if with_holds or not extensions or _extensions(extensions[0][1]).get(_REASON) not in _TEMPORARY_REASONS:
                yield serial


def blocks_in(text: str, label: str = "CERTIFICATE") -> list[bytes]:
    """Return the DER of each PEM block with this label."""
    # Like OpenSSL, skip a block that is commented out. A byte order mark has been decoded to replacement characters.
    block = rf"^[\ufeff\ufffd]*-----BEGIN {label}-----\s*$(.*?)^-----END"
    return list(map(base64.b64decode, re.findall(block, text, re.MULTILINE | re.DOTALL)))


def common_name_in(name: Name) -> str:
    return next((text for kind, text in name if kind == _COMMON_NAME), "")


def _name(content: bytes) -> Name:
    """Return a name as OpenSSL compares it: without regard to its encoding, its case or repeated spaces."""
    pairs = (_elements(pair) for _, part in _elements(content) for _, pair in _elements(part))
    texts = ((kind, value.decode(_ENCODINGS.get(tag, "utf-8"), "replace")) for (_, kind), (tag, value) in pairs)
    return tuple((kind, " ".join(text.lower().split())) for kind, text in texts)


def hosts_of(certificate: bytes) -> list[str]:
    """Return the DNS names and IP addresses of a certificate."""
    names = _extensions_in(_fields(certificate), _EXTENSIONS).get(_ALTERNATIVE_NAMES, b"")
    return [
        name.decode("ascii", "replace") if kind == _DNS_NAME else str(ipaddress.ip_address(name))
        for _, sequence in _elements(names)
        for kind, name in _elements(sequence)
        if kind in (_DNS_NAME, _IP_ADDRESS)
    ]


def _extensions_in(fields: list[Element], tag: int) -> dict[bytes, bytes]:
    return next((_extensions(_elements(field)[0][1]) for kind, field in fields if kind == tag), {})


def _extensions(content: bytes) -> dict[bytes, bytes]:
    """Return the encoded value of each extension in a sequence, by its object identifier."""
    extensions = (_elements(one) for _, one in _elements(content))
    return {identifier: value for (_, identifier), *_, (_, value) in extensions}


def _issuer_key_id(extensions: dict[bytes, bytes]) -> bytes:
    parts = (one for _, sequence in _elements(extensions.get(_AUTHORITY_KEY, b"")) for one in _elements(sequence))
    return next((content for tag, content in parts if tag == _KEY_IDENTIFIER), b"")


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
