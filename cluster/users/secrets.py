"""Hash and verify the secrets in the users file.

    sha256:HEX                  a generated secret of 160 random bits, which needs no slow hash
    scrypt:15:8:3:SALT:HASH     a user-chosen password; each guess takes a third of a second and 32 MB

Either form may be followed by an expiry time, as in ` until 2026-12-24T21:30:00Z`.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import unicodedata
from datetime import UTC, datetime
from typing import Final, NamedTuple

MADE_BYTES: Final = 20
SALT_BYTES: Final = 16
COST: Final = (15, 8, 3)
"""The scrypt parameters (log2 N, r, p). As strong as OWASP's (17, 8, 1), with a quarter of the memory.

Stored hashes with a higher cost are refused, because they could starve other logins.
"""
_MEMORY_BYTES: Final = 64 << 20
_FORM: Final = re.compile(r"(sha256|scrypt):(\S+)(?: until (\S+))?")


class StoredSecret(NamedTuple):
    """The stored hash of a secret: scrypt if there is a salt, otherwise SHA-256."""

    digest: bytes
    salt: bytes = b""
    cost: tuple[int, int, int] = COST
    until_ms: int | None = None
    """The expiry time in Unix milliseconds, or None for never."""

    @property
    def is_slow(self) -> bool:
        """Whether verification uses scrypt, and is therefore too slow for the event loop."""
        return bool(self.salt)

    def matches(self, secret: str) -> bool:
        """Verify a secret. Takes a microsecond with SHA-256 and a third of a second with scrypt."""
        return hmac.compare_digest(self.digest, _hash(secret, self.salt, self.cost))

    def __str__(self) -> str:
        """Format the hash as it is written in the users file."""
        if self.salt:
            text = ":".join(("scrypt", *map(str, self.cost), _text(self.salt), _text(self.digest)))
        else:
            text = f"sha256:{self.digest.hex()}"
        if self.until_ms is not None:
            text += f" until {datetime.fromtimestamp(self.until_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
        return text


def made_secret(random: bytes) -> str:
    """Encode MADE_BYTES cryptographically random bytes as a secret of letters and digits."""
    assert len(random) == MADE_BYTES, "a secret has 160 bits"
    return base64.b32encode(random).decode().lower()


def stored_secret(secret: str) -> StoredSecret:
    return StoredSecret(_hash(secret, b"", COST))


def stored_password(password: str, salt: bytes) -> StoredSecret:
    """Hash a user-chosen password with scrypt, which is slow. `salt` is SALT_BYTES random bytes."""
    assert len(salt) == SALT_BYTES, "a salt has 16 bytes"
    return StoredSecret(_hash(password, salt, COST), salt)


def parse_secret(text: str) -> StoredSecret:
    """Parse a hash from the users file. Raises ValueError, whose message never includes the hash."""
    found = _FORM.fullmatch(text.strip())
    if found is None:
        raise ValueError("neither sha256:... nor scrypt:...; `kittiwake user add` and `rotate` write these")
    kind, rest, until = found.groups()
    until_ms = None if until is None else _moment(until)
    if kind == "sha256":
        if re.fullmatch("[0-9a-fA-F]{64}", rest) is None:
            raise ValueError("sha256 has 64 hexadecimal digits")
        return StoredSecret(bytes.fromhex(rest), until_ms=until_ms)
    parts = rest.split(":")
    if len(parts) != 5 or not all(re.fullmatch("[0-9]{1,3}", part) for part in parts[:3]):
        raise ValueError("scrypt:LOG2N:R:P:SALT:HASH has other parts")
    cost = (int(parts[0]), int(parts[1]), int(parts[2]))
    if not all(1 <= own <= most for own, most in zip(cost, COST, strict=True)):
        raise ValueError(f"a cost of {':'.join(parts[:3])}, the limit is {':'.join(map(str, COST))}")
    salt, digest = _bytes(parts[3]), _bytes(parts[4])
    if not 8 <= len(salt) <= 64 or len(digest) != 32:
        raise ValueError("scrypt has a salt of 8 to 64 bytes and a hash of 32")
    return StoredSecret(digest, salt, cost, until_ms)


def _hash(secret: str, salt: bytes, cost: tuple[int, int, int]) -> bytes:
    if not salt:
        return hashlib.sha256(secret.encode()).digest()
    logarithm, block, parallel = cost
    # Normalise, because keyboards encode accented letters differently.
    password = unicodedata.normalize("NFC", secret).encode()
    return hashlib.scrypt(password, salt=salt, n=1 << logarithm, r=block, p=parallel, maxmem=_MEMORY_BYTES, dklen=32)


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _bytes(text: str) -> bytes:
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    except binascii.Error:
        raise ValueError("scrypt's salt and hash are in base64url") from None


def _moment(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(f"until {text[:40]!r} is not a time such as 2026-12-24T21:30:00Z") from None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return int(moment.timestamp() * 1000)
