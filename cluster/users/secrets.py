"""Hash and verify the secrets in the users file.

    sha256:HEX                  a generated secret of 160 random bits, which needs no slow hash
    scrypt:15:8:3:SALT:HASH     a user-chosen password; each guess takes a third of a second and 32 MB
    $7$101$SALT$HASH            a password hashed by `mosquitto_passwd` with PBKDF2-HMAC-SHA512
    $6$SALT$HASH                a password hashed by `mosquitto_passwd` 1.x with one round of SHA-512

A hash may be followed by ` weak`, which marks a short password, and by an expiry time such as
` until 2026-12-24T21:30:00Z`.
"""

import base64
import binascii
import functools
import hashlib
import hmac
import re
import unicodedata
from datetime import UTC, datetime
from typing import Final, NamedTuple

MADE_BYTES: Final = 20  # the random bytes of a generated secret
SALT_BYTES: Final = 16
COST: Final = (15, 8, 3)
"""The scrypt parameters (log2 N, r, p). As strong as OWASP's (17, 8, 1), with a quarter of the memory.

Stored hashes with a higher cost are refused, because they could starve other logins.
"""
_MEMORY_BYTES: Final = 64 << 20
QUICK_ITERATIONS: Final = 1000
"""Maximum PBKDF2 iterations that are verified on the event loop, where they take under a millisecond."""
ITERATIONS_MAX: Final = 1_000_000
_FORM: Final = re.compile(r"(sha256:|scrypt:|\$[67]\$)(\S+)( weak)?(?: until (\S+))?")
_MOSQUITTO: Final = re.compile(r"\$(?:6|7\$([1-9][0-9]{0,9}))\$([A-Za-z0-9+/]+=*)\$([A-Za-z0-9+/]{86}==)")


class StoredSecret(NamedTuple):
    """The stored hash of a password or generated secret.

    It is a Mosquitto hash if `iterations` is set, scrypt if there is a salt, and otherwise SHA-256.
    """

    digest: bytes
    salt: bytes = b""
    cost: tuple[int, int, int] = COST
    until_ms: int | None = None
    """The expiry time in Unix milliseconds, or None for never."""
    iterations: int | None = None
    """For a hash from Mosquitto: the number of PBKDF2 iterations, or 0 for a single round of SHA-512."""
    is_weak: bool = False
    """Whether the operator accepted a password below the minimum length."""

    @property
    def is_slow(self) -> bool:
        """Whether verification is too slow for the event loop."""
        return bool(self.salt) if self.iterations is None else self.iterations > QUICK_ITERATIONS

    def matches(self, secret: str) -> bool:
        """Verify a secret. Takes a microsecond with SHA-256 and a third of a second with scrypt."""
        if self.iterations is None:
            digest = _hash(secret, self.salt, self.cost)
        elif self.iterations:
            digest = hashlib.pbkdf2_hmac("sha512", secret.encode(), self.salt, self.iterations)
        else:
            digest = hashlib.sha512(secret.encode() + self.salt).digest()
        return hmac.compare_digest(self.digest, digest)

    def __str__(self) -> str:
        """Format the hash as it is written in the users file."""
        if self.iterations is not None:
            kind = f"$7${self.iterations}" if self.iterations else "$6"
            text = "$".join((kind, base64.b64encode(self.salt).decode(), base64.b64encode(self.digest).decode()))
        elif self.salt:
            text = ":".join(("scrypt", *map(str, self.cost), _text(self.salt), _text(self.digest)))
        else:
            text = f"sha256:{self.digest.hex()}"
        if self.is_weak:
            text += " weak"
        if self.until_ms is not None:
            text += f" until {datetime.fromtimestamp(self.until_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
        return text


def made_secret(random: bytes) -> str:
    """Encode MADE_BYTES cryptographically random bytes as a secret of letters and digits."""
    assert len(random) == MADE_BYTES, "a secret has 160 bits"
    return base64.b32encode(random).decode().lower()


def internal_secret(cluster_secret: bytes) -> str:
    """Return the secret of INTERNAL_USER. It changes at every start, like the cluster's secret in `run.json`."""
    return made_secret(hmac.digest(cluster_secret, b"internal user", "sha256")[:MADE_BYTES])


def stored_secret(secret: str) -> StoredSecret:
    return StoredSecret(_hash(secret, b"", COST))


def stored_password(password: str, salt: bytes) -> StoredSecret:
    """Hash a user-chosen password with scrypt, which is slow. `salt` is SALT_BYTES random bytes."""
    assert len(salt) == SALT_BYTES, "a salt has 16 bytes"
    return StoredSecret(_hash(password, salt, COST), salt)


@functools.lru_cache(maxsize=1024)  # each login and each disconnect looks at its user's hashes
def parse_secret(text: str) -> StoredSecret:
    """Parse a hash from the users file. Raises ValueError, whose message never includes the hash."""
    found = _FORM.fullmatch(text.strip())
    if found is None:
        raise ValueError(
            "neither sha256:... nor scrypt:..., which `kittiwake user add` and `rotate` write, "
            "nor a $6$... or $7$... hash from mosquitto_passwd"
        )
    kind, rest, weak, until = found.groups()
    if kind == "sha256:":
        if re.fullmatch("[0-9a-fA-F]{64}", rest) is None:
            raise ValueError("sha256 has 64 hexadecimal digits")
        secret = StoredSecret(bytes.fromhex(rest))
    else:
        secret = _scrypt(rest) if kind == "scrypt:" else _mosquitto(kind + rest)
    if not weak and until is None:
        return secret
    return secret._replace(until_ms=None if until is None else _moment(until), is_weak=bool(weak))


def _mosquitto(text: str) -> StoredSecret:
    match = _MOSQUITTO.fullmatch(text)
    if match is None or len(match[2]) % 4 or match[2].endswith("==="):
        raise ValueError("a hash from mosquitto_passwd is $6$SALT$HASH or $7$ITERATIONS$SALT$HASH, in base64")
    iterations = int(match[1] or 0)
    if iterations > ITERATIONS_MAX:
        raise ValueError(f"{iterations} iterations, the limit is {ITERATIONS_MAX}")
    return StoredSecret(binascii.a2b_base64(match[3]), binascii.a2b_base64(match[2]), iterations=iterations)


def _scrypt(rest: str) -> StoredSecret:
    parts = rest.split(":")
    if len(parts) != 5 or not all(re.fullmatch("[0-9]{1,3}", part) for part in parts[:3]):
        raise ValueError("scrypt:LOG2N:R:P:SALT:HASH has other parts")
    cost = (int(parts[0]), int(parts[1]), int(parts[2]))
    if not all(1 <= own <= most for own, most in zip(cost, COST, strict=True)):
        raise ValueError(f"a cost of {':'.join(parts[:3])}, the limit is {':'.join(map(str, COST))}")
    salt, digest = _bytes(parts[3]), _bytes(parts[4])
    if not 8 <= len(salt) <= 64 or len(digest) != 32:
        raise ValueError("scrypt has a salt of 8 to 64 bytes and a hash of 32")
    return StoredSecret(digest, salt, cost)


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
