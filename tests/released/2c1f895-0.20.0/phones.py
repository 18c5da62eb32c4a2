"""Phones at a stand-in push service. Their keys are fakes.

    uv run python -B phones.py PORT      runs a service, and registers a phone once a web server has this port
"""

from __future__ import annotations

import asyncio
import base64
import json
import signal
import sys
import time
from urllib.error import URLError

import http_ece
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import plant  # noqa: F401
from support import Document, Endpoint, equal, free_ports, http, until

KEYS = {name: ec.derive_private_key(number, ec.SECP256R1()) for number, name in enumerate(("working", "failing"), 1)}
AUTH = b"not-a-real-auth!"


async def register(web_port: int, service_port: int, name: str) -> None:
    async def answered() -> int:
        status = (await http(web_port, "PUT /push", {"address": address}, "")).status
        return 0 if status == 503 else status

    keys = {"p256dh": KEYS[name].public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint), "auth": AUTH}
    address = {key: base64.urlsafe_b64encode(one).decode().rstrip("=") for key, one in keys.items()}
    address["endpoint"] = f"http://127.0.0.1:{service_port}/phones/{name}"
    equal(await until("Web Push", answered), 200, f"the registration of the phone {name}")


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


if __name__ == "__main__":
    (port,) = free_ports(1)
    with Endpoint(port):
        print(f"service http://127.0.0.1:{port}")
        while True:
            try:
                asyncio.run(register(int(sys.argv[1]), port, "working"))
                break
            except URLError:
                time.sleep(0.5)
        print("registered")
        signal.pause()
