"""Creates signing keys and tokens."""

import base64
import json
from functools import cache
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import get_default_algorithms

from cluster.users.tokens import Tokens, TokenValidator

NOW_S = 1_800_000_000
ISSUER = "https://login.city.example/realms/city"
CLAIMS = {"iss": ISSUER, "aud": "kittiwake", "sub": "ana", "role": "district", "exp": NOW_S + 600, "iat": NOW_S}


@cache
def key(name: str) -> Any:
    """Return a cached private key. The name's prefix selects the type: "RS" is RSA, "Ed" is Ed25519, others are EC."""
    if name.startswith("RS"):
        return rsa.generate_private_key(65537, 2048)
    return ed25519.Ed25519PrivateKey.generate() if name.startswith("Ed") else ec.generate_private_key(ec.SECP256R1())


def public(name: str, algorithm: str, **more: str) -> dict[str, Any]:
    """Return an entry of a JWKS."""
    found = get_default_algorithms()[algorithm].to_jwk(key(name).public_key())
    return {**json.loads(found), **more}


def keys(*entries: Any) -> str:
    return json.dumps({"keys": list(entries)})


def judge(text: str = "", **settings: Any) -> TokenValidator:
    text = text or keys(public("ES", "ES256", kid="one"))
    return TokenValidator(Tokens(**{"issuer": ISSUER, "audience": "kittiwake", "keys": text, **settings}))


def token(name: str = "ES", algorithm: str = "ES256", kid: str | None = "one", **claims: Any) -> str:
    said = {name: value for name, value in (CLAIMS | claims).items() if value is not None}
    return jwt.encode(said, jwt.Key.load(key(name), algorithm), headers=None if kid is None else {"kid": kid})


def unsigned(header: dict[str, Any], signature: str = "") -> str:
    parts = (json.dumps(part).encode() for part in (header, CLAIMS))
    return ".".join([*(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts), signature])
