"""Phones at a stand-in push service. Their keys are fakes."""

import json

import http_ece
from cryptography.hazmat.primitives.asymmetric import ec

import plant  # noqa: F401
from support import Document, Endpoint

KEYS = {name: ec.derive_private_key(number, ec.SECP256R1()) for number, name in enumerate(("working", "failing"), 1)}
AUTH = b"not-a-real-auth!"


def decrypted(name: str, body: bytes) -> Document | None:
    """Return the message, or None if it is not for this phone."""
    try:
        return None if body.startswith(b'{"') else json.loads(http_ece.decrypt(body, private_key=KEYS[name], auth_secret=AUTH))
    except http_ece.ECEException:
        return None


def messages(service: Endpoint, name: str) -> list[Document]:
    """Return the alarms that the service has accepted for a phone."""
    return [one for request in service.at(f"/phones/{name}") if (one := decrypted(name, request.raw))["tag"] != "test"]


def screen(service: Endpoint, name: str) -> dict[str, bool]:
    """Return for each tag whether the phone shows its alarm as ended. A message replaces the one with the same tag."""
    return {one["tag"]: one["ended"] for one in messages(service, name)}
