"""Validate the JSON Web Tokens that clients send instead of a secret.

PyJWT verifies the signature, issuer and audience, using only the algorithms and keys from the users file. Expiry is
checked here, against the time that the caller passes in.
"""

import json
import math
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from cluster.config import Settings
from cluster.errors import ConfigError, install_hint
from cluster.users.named_files import DamagedFileError

ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""The accepted JWT signature algorithms.

All are asymmetric, because anyone who can verify with a shared key can also forge tokens.
"""
KINDS: Final = {"RS": "RSA", "PS": "RSA", "ES": "EC", "Ed": "OKP"}
"""The JWK key type for each algorithm prefix."""
SLACK_S: Final = 30
"""The tolerated clock skew when the issuer's clock is ahead."""


class Tokens(Settings, frozen=True, omit_defaults=True):
    """The issuer whose tokens (JWT) are accepted instead of a secret.

    issuer: The exact `iss` claim that tokens must have.
    audience: The exact `aud` claim that tokens must have, which identifies this broker.
    keys: A file with the issuer's public keys (JWKS), relative to the users file.
    algorithms: The accepted signature algorithms.
    user: The claim that contains the user name.
    role: The claim that contains the role name, alone or in a list. Use dots for nested claims, as in
    `realm_access.roles`.
    roles: Maps values of that claim, such as groups, to roles. The first entry found in the token applies, and
    other values grant nothing. If this is empty, the claim must name exactly one role.
    """

    issuer: str
    audience: str
    keys: str
    algorithms: tuple[str, ...] = ("RS256", "ES256")
    user: str = "sub"
    role: str = "role"
    roles: dict[str, str] = msgspec.field(default_factory=dict)


class TokenHolder(NamedTuple):
    user: str
    roles: tuple[str, ...]
    """The roles that the token grants.

    With `Tokens.roles`, this is the first mapped role, if any. Without it, these are the values of the role claim.
    """
    ends_ms: int  # the token's expiry, in Unix milliseconds
    key: bytes  # the digest of the key that has signed it


class TokenError(Exception):
    """A token is invalid.

    Args:
        is_over: Whether its only fault is that it has expired.
        lacks_audience: Whether the issuer has signed it, but for no audience.
    """

    def __init__(self, reason: str, *, is_over: bool = False, lacks_audience: bool = False) -> None:
        super().__init__(reason)
        self.is_over = is_over
        self.lacks_audience = lacks_audience


class TokenValidator:
    """Validates tokens. In its settings, `keys` must hold the JWKS text instead of a path."""

    def __init__(self, settings: Tokens) -> None:
        """Load the keys. Raises ConfigError if PyJWT is missing or the settings cannot accept any token."""
        try:
            import jwt
        except ImportError:
            raise ConfigError(f"keys: tokens need PyJWT: {install_hint('tokens')}") from None
        unknown = sorted(set(settings.algorithms) - set(ALGORITHMS))
        if unknown or not settings.algorithms:
            raise ConfigError(f"algorithms: {', '.join(unknown) or 'none'}; known are {', '.join(ALGORITHMS)}")
        self._jwt = jwt
        self._settings = settings
        self._keys = self._usable(settings.keys)
        self.digests = {digest for digest, _ in self._keys}
        if not self._keys:
            raise DamagedFileError(f"keys: none of them is a public key for {' or '.join(settings.algorithms)}")

    def _usable(self, text: str) -> list[tuple[bytes, Any]]:
        try:
            entries = json.loads(text)["keys"]
        except ValueError, KeyError, TypeError, RecursionError:
            entries = None
        if not isinstance(entries, list):
            raise DamagedFileError('keys: the file is not a JWKS of the form {"keys": [...]}')
        found = []
        for entry in entries:
            if not isinstance(entry, dict) or entry.get("use", "sig") != "sig":
                continue
            for algorithm in self._settings.algorithms:
                if entry.get("kty") == KINDS[algorithm[:2]] and entry.get("alg", algorithm) == algorithm:
                    try:
                        digest = sha256(repr([entry.get(name) for name in ("n", "e", "x", "y")]).encode()).digest()
                        found.append((digest[:12], self._jwt.PyJWK(entry, algorithm)))
                    except Exception:  # PyJWT does not wrap errors from base64 and cryptography
                        continue  # the key is malformed, or its curve does not fit the algorithm
        return found

    def validate(self, token: str, now_ms: int) -> TokenHolder:
        """Validate a token at `now_ms` (Unix milliseconds), in about 0.1 ms. Raises TokenError if it is invalid."""
        try:
            claims, key = self._claims(token)
        except Exception as error:  # untrusted input, so any exception means an invalid token
            # PyJWT checks the claims only after the signature.
            lacks_audience = isinstance(error, self._jwt.MissingRequiredClaimError) and error.claim == "aud"
            raise TokenError(f"the token is not valid: {error}", lacks_audience=lacks_audience) from error
        now_s = now_ms / 1000
        for name in ("nbf", "iat"):
            if name in claims and _seconds(claims, name) > now_s + SLACK_S:
                raise TokenError(f"the token is not valid yet, as its {name} says")
        ends_s = _seconds(claims, "exp")
        if ends_s <= now_s:
            raise TokenError("the token has expired", is_over=True)
        user = claims.get(self._settings.user)
        if not isinstance(user, str):
            raise TokenError(f"the token has no user name: its {self._settings.user} is not text")
        return TokenHolder(user, self._roles(claims), int(ends_s * 1000), key)

    def _roles(self, claims: dict[str, Any]) -> tuple[str, ...]:
        words = _words(claims, self._settings.role)
        if not self._settings.roles:
            return words
        # An issuer serves other applications too, whose roles may have the same names as ours.
        return tuple(role for word, role in self._settings.roles.items() if word in words)[:1]

    def _claims(self, token: str) -> tuple[dict[str, Any], bytes]:
        """Verify the token's signature, issuer and audience. Return its claims and key digest, or raise PyJWTError."""
        header = self._jwt.get_unverified_header(token)
        algorithm, key_id = header.get("alg"), header.get("kid")
        failure: Exception = self._jwt.InvalidKeyError("no key in the file has its algorithm and its key id")
        for digest, key in self._keys:
            if key.algorithm_name != algorithm or not (None in (key_id, key.key_id) or key_id == key.key_id):
                continue
            try:
                claims: dict[str, Any] = self._jwt.decode(
                    token,
                    key,
                    algorithms=[key.algorithm_name],
                    audience=self._settings.audience,
                    issuer=self._settings.issuer,
                    options={
                        "require": ["exp", "iss", "aud"],
                        "verify_exp": False,
                        "verify_nbf": False,
                        "verify_iat": False,
                        "enforce_minimum_key_length": True,
                    },
                )
                return claims, digest
            except self._jwt.InvalidSignatureError as error:
                failure = error
        raise failure


def _seconds(claims: dict[str, Any], name: str) -> float:
    """Return a timestamp claim in Unix seconds. Raises TokenError if it is not a valid time."""
    value = claims[name]
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or abs(value) > 1e12:
        raise TokenError(f"the token is not valid: its {name} is not a timestamp")
    return value


def _words(claims: dict[str, Any], name: str) -> tuple[str, ...]:
    """Return a claim's string values. A dotted name is tried literally first, then as a path to a nested claim."""
    value = claims.get(name)
    if value is None:
        value = claims
        for part in name.split("."):
            value = value.get(part) if isinstance(value, dict) else None
    words = value if isinstance(value, list) else [value]
    return tuple(word for word in words if isinstance(word, str))
