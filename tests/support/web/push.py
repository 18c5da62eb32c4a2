"""A stand-in for a push service and its browsers, on loopback. It decrypts with `http-ece`."""

import asyncio
import base64
import json
import secrets
from collections import defaultdict

import http_ece
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.sinks import Receiver
from tests.support.waiting import deadline

KEY, AUTH = ec.generate_private_key(ec.SECP256R1()), secrets.token_bytes(16)
PUBLIC = KEY.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
SUBSCRIBE = """(({ endpoint, ...keys }) => {
  const subscription = { endpoint, toJSON: () => ({ keys }), unsubscribe: async () => true };
  PushManager.prototype.subscribe = PushManager.prototype.getSubscription = async () => subscription;
})(%s)"""
"""Chromium would subscribe at Google's service."""


def encoded(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decrypted(body):
    assert len(body) <= 4096
    return http_ece.decrypt(body, private_key=KEY, auth_secret=AUTH)


def push_settings(server):
    return {"contact": "mailto:air@city.example", "endpoints": [server.url]}


def address_at(server, name):
    return {"endpoint": f"{server.url}/{name}", "p256dh": encoded(PUBLIC), "auth": encoded(AUTH)}


async def register(http, server, name, user=None, **choice):
    """Register a phone as soon as the web server is ready, and return the status."""
    body = {"address": address_at(server, name), "user": user, "choice": choice}
    async with deadline():
        while True:
            async with http.put("/push", json=body) as response:
                await response.read()
            if response.status != 503:
                return response.status
            await asyncio.sleep(0.02)


class PushService(Receiver):
    """Records each phone's messages except tests. `statuses` makes some phones fail."""

    def __init__(self):
        super().__init__(self._receive)
        self.messages, self.statuses = defaultdict(list), {}

    def _receive(self, request):
        name, message = request.target.rpartition("/")[2], json.loads(decrypted(request.body))
        if name not in self.statuses and message["tag"] != "test":
            self.messages[name].append(message)
        return self.statuses.get(name, 201)

    def shown(self, name):
        """Return the titles on a phone's screen, where a message replaces the one with the same tag."""
        newest = {one["tag"]: one for one in self.messages[name]}
        return sorted(one["title"] + " ended" * one.get("ended", False) for one in newest.values())
