"""Judges tokens (JWT) of an existing directory, which clients send in place of a secret.

PyJWT checks the signature, the issuer and the audience, with the algorithms and keys that the file names and never with
those that the token names. The times are checked here, by the clock that the caller has.
"""

from __future__ import annotations

import json
import math
from typing import Any, Final, NamedTuple

import msgspec

from cluster.config import Settings
from cluster.errors import ConfigError
from cluster.users.named_files import DamagedFileError

ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
"""Those with a public key. Whoever could check a token by a shared one could also make it."""
KINDS: Final = {"RS": "RSA", "PS": "RSA", "ES": "EC", "Ed": "OKP"}
"""By the first letters of an algorithm, the type of its keys."""
SLACK_S: Final = 30
"""How far the issuer's clock may be ahead."""


class Tokens(Settings, frozen=True, omit_defaults=True):
    """Whose tokens are accepted in place of a secret.

    issuer: As it stands in the tokens, to the letter.
    audience: Likewise; it says that a token is for this broker.
    keys: A file with the issuer's public keys (JWKS), relative to this file.
    algorithms: With which a token may be signed.
    user: The claim with the user's name.
    role: The claim with the name of the role, or a list with one; `realm_access.roles` is a claim within a claim.
    roles: Maps values of that claim, such as groups, to roles; the first entry that a token has counts. Without a
        match, the claim must name exactly one role.
    """

    issuer: str
    audience: str
    keys: str
    algorithms: tuple[str, ...] = ("RS256", "ES256")
    user: str = "sub"
    role: str = "role"
    roles: dict[str, str] = msgspec.field(default_factory=dict)


class TokenHolder(NamedTuple):
    """What a valid token says.

    roles:   the role that `Tokens.roles` maps it to, else the values of the claim for the role.
    ends_ms: milliseconds since 1970.
    """

    user: str
    roles: tuple[str, ...]
    ends_ms: int


class TokenError(Exception):
    """A token that is not accepted. is_over: all is right with it but its time."""

    def __init__(self, reason: str, *, is_over: bool = False) -> None:
        super().__init__(reason)
        self.is_over = is_over


class TokenJudge:
    """Judges tokens by these settings, in which `keys` is the text of the file."""

    def __init__(self, settings: Tokens) -> None:
        """Raises ConfigError for settings by which no token could be accepted, or without PyJWT."""
        try:
            import jwt
        except ImportError:
            raise ConfigError("keys: tokens need PyJWT: pip install 'kittiwake[tokens]'") from None
        unknown = sorted(set(settings.algorithms) - set(ALGORITHMS))
        if unknown or not settings.algorithms:
            raise ConfigError(f"algorithms: {', '.join(unknown) or 'none'}; known are {', '.join(ALGORITHMS)}")
        self._jwt = jwt
        self._settings = settings
        self._keys = self._usable(settings.keys)
        if not self._keys:
            raise DamagedFileError(f"keys: none of them is a public key for {' or '.join(settings.algorithms)}")

    def _usable(self, text: str) -> list[Any]:
        """Return the keys for signatures, each with one algorithm."""
        try:
            entries = json.loads(text)["keys"]
        except (ValueError, KeyError, TypeError, RecursionError):
            entries = None
        if not isinstance(entries, list):
            raise DamagedFileError('keys: the file is no JWKS, which is {"keys": [...]}')
        found = []
        for entry in entries:
            if not isinstance(entry, dict) or entry.get("use", "sig") != "sig":
                continue
            for algorithm in self._settings.algorithms:
                if entry.get("kty") == KINDS[algorithm[:2]] and entry.get("alg", algorithm) == algorithm:
                    try:
                        found.append(self._jwt.PyJWK(entry, algorithm))
                    except Exception:  # PyJWT lets the errors of base64 and of cryptography through
                        continue  # it is damaged, or its curve is not that of the algorithm
        return found

    def judge(self, token: str, now_ms: int) -> TokenHolder:
        """Return whose token it is. now_ms: milliseconds since 1970. Cost: about 0.1 ms. Raises TokenError."""
        try:
            claims = self._claims(token)
        except Exception as error:  # a stranger's bytes in a library: whatever it raises, the token is not valid
            raise TokenError(f"the token is not valid: {error}") from error
        now_s = now_ms / 1000
        for name in ("nbf", "iat"):
            if name in claims and _seconds(claims, name) > now_s + SLACK_S:
                raise TokenError(f"the token is not valid yet, as its {name} says")
        ends_s = _seconds(claims, "exp")
        if ends_s <= now_s:
            raise TokenError("the time of the token is over", is_over=True)
        user = claims.get(self._settings.user)
        if not isinstance(user, str):
            raise TokenError(f"the token says no name: its {self._settings.user} is not text")
        words = _words(claims, self._settings.role)
        mapped = tuple(role for word, role in self._settings.roles.items() if word in words)
        return TokenHolder(user, mapped[:1] or words, int(ends_s * 1000))

    def _claims(self, token: str) -> dict[str, Any]:
        """Return what a token says that one of the keys has signed. Raises PyJWTError."""
        header = self._jwt.get_unverified_header(token)
        algorithm, named = header.get("alg"), header.get("kid")
        failure: Exception = self._jwt.InvalidKeyError("no key in the file has its algorithm and its key id")
        for key in self._keys:
            if key.algorithm_name != algorithm or not (None in (named, key.key_id) or named == key.key_id):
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
                return claims
            except self._jwt.InvalidSignatureError as error:
                failure = error
        raise failure


def _seconds(claims: dict[str, Any], name: str) -> float:
    """Return a moment that a token says, seconds since 1970. Raises TokenError."""
    value = claims[name]
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value) or abs(value) > 1e12:
        raise TokenError(f"the token is not valid: its {name} is no time")
    return value


def _words(claims: dict[str, Any], name: str) -> tuple[str, ...]:
    """Return the text, or the texts, of a claim. Names of claims may have dots of their own."""
    value = claims.get(name)
    if value is None:
        value = claims
        for part in name.split("."):
            value = value.get(part) if isinstance(value, dict) else None
    words = value if isinstance(value, list) else [value]
    return tuple(word for word in words if isinstance(word, str))
