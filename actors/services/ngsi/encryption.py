"""Encrypts stored subscriptions with AES-GCM, because their URLs and headers can hold credentials.

A subscription is stored as a publication, which other users, sinks and the matched output may receive.
"""

import base64
import secrets
from hashlib import sha256
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.ngsi.subscription import Subscription

NONCE_BYTES: Final = 12


class SubscriptionCipher:
    """Converts between a subscription and its stored form, `ID:BASE64`, which has the nonce and the encrypted JSON."""

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCM(sha256(key).digest())

    def encrypt(self, subscription: Subscription) -> str:
        nonce = secrets.token_bytes(NONCE_BYTES)
        encrypted = self._cipher.encrypt(nonce, msgspec.json.encode(subscription), None)
        return f"{subscription.id}:{base64.b64encode(nonce + encrypted).decode()}"

    def decrypt(self, record: str) -> tuple[str, Subscription | None]:
        """Return the id and the subscription, which is None if another key has encrypted it."""
        id, _, encoded = record.partition(":")
        try:
            data = base64.b64decode(encoded)
            plain = self._cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None)
        except InvalidTag, ValueError:
            return id, None
        return id, msgspec.json.decode(plain, type=Subscription)
