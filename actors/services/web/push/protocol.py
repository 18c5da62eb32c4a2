"""Posts one Web Push message (RFC 8030), encrypted for the browser (RFC 8291) and signed by the server (RFC 8292).

The package `pywebpush` has its own HTTP client, which would avoid the sender's address checks.
"""

import base64
import hmac
import secrets
import time
from functools import lru_cache
from typing import Annotated, Final

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import Meta
from yarl import URL

from actors.services.sinks.consumer import DestinationGoneError, UndeliverableError
from actors.services.sinks.sender import SEE_OTHER, TIMEOUT_S, WebhookSender
from actors.services.sinks.urls import AllowedUrls
from cluster.config.web import WebPush
from cluster.errors import ConfigError

CURVE: Final = ec.SECP256R1()
RECORD_BYTES: Final = 4096
"""The size of an encrypted record that all push services accept (RFC 8291, section 4)."""
KEEP_S: Final = 86_400
"""How long a push service keeps a message for a phone that is offline."""
GONE: Final = (404, 410)
WITHOUT_TOPIC = (".googleapis.com", ".google.com")
"""Google keeps only four messages with a topic for an offline phone, and throttles them. It keeps 100 without."""


class PushAddress(msgspec.Struct, frozen=True):
    """A browser's push subscription: its URL, its public key and its secret. The keys are in URL-safe base64."""

    endpoint: Annotated[str, Meta(max_length=2048)]
    p256dh: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{87}=?\Z")]
    auth: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{22}(==)?\Z")]


class PushSender:
    """Posts to the allowed push services. The signing key derives from `secret`, so it needs no storage of its own."""

    def __init__(self, settings: WebPush, secret: bytes) -> None:
        self._contact = settings.contact
        self.allowed = AllowedUrls(settings.endpoints)
        key = ec.derive_private_key(int.from_bytes(hmac.digest(secret, b"push signature", "sha256")) >> 1, CURVE)
        self._key = jwt.Key.load(key, "ES256")
        point = key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
        self.public_key = base64.urlsafe_b64encode(point).decode().rstrip("=")
        self._sender = WebhookSender(TIMEOUT_S, accepted_statuses=GONE, refused_statuses=SEE_OTHER)
        self._authorization = lru_cache(256)(self._sign)  # Apple asks for at most one new token an hour

    def check(self, address: PushAddress) -> URL:
        """Return the URL to post to. Raises UndeliverableError unless it belongs to an allowed service."""
        try:
            return self.allowed.check(address.endpoint).with_user(None)
        except ConfigError as error:
            raise UndeliverableError(f"{error}; see the setting web.push.endpoints") from None

    async def post(self, address: PushAddress, message: dict[str, object]) -> None:
        """Send a message. Raises DeliveryError like `WebhookSender.post`, or ValueError if the key is invalid."""
        url = self.check(address)
        headers = {
            "Authorization": self._authorization(str(url.origin()), int(time.time() // 3600)),
            "Content-Encoding": "aes128gcm",
            "Content-Type": "application/octet-stream",
            "TTL": str(KEEP_S),
            "Urgency": "high",
        }
        if not (url.host or "").endswith(WITHOUT_TOPIC):  # the message replaces an undelivered one with the same topic
            headers["Topic"] = hmac.digest(address.auth.encode(), str(message["tag"]).encode(), "sha256").hex()[:32]
        message = message | {"sent": time.time()}  # services promise no order, so the service worker restores it
        body = encrypt(msgspec.json.encode(message), address, ec.generate_private_key(CURVE), secrets.token_bytes(16))
        if await self._sender.post(url, body, headers) in GONE:
            raise DestinationGoneError(f"{url.host} does not know the subscription")

    async def close(self) -> None:
        await self._sender.close()

    def _sign(self, origin: str, hour: int) -> str:
        claims = {"aud": origin, "exp": (hour + 12) * 3600, "sub": self._contact}
        return f"vapid t={jwt.encode(claims, self._key)}, k={self.public_key}"


def encrypt(plain: bytes, address: PushAddress, key: ec.EllipticCurvePrivateKey, salt: bytes) -> bytes:
    """Return a request's body. The key and the salt must be new for each message."""
    browser_key, auth = (base64.urlsafe_b64decode(one + "==") for one in (address.p256dh, address.auth))
    own_key = key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    shared = key.exchange(ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(CURVE, browser_key))
    secret = HKDF(SHA256(), 32, auth, b"WebPush: info\0" + browser_key + own_key).derive(shared)
    content_key = HKDF(SHA256(), 16, salt, b"Content-Encoding: aes128gcm\0").derive(secret)
    nonce = HKDF(SHA256(), 12, salt, b"Content-Encoding: nonce\0").derive(secret)
    record = AESGCM(content_key).encrypt(nonce, plain + b"\2", None)  # 2 marks the last record; Web Push allows one
    return salt + max(RECORD_BYTES, len(record)).to_bytes(4) + bytes([len(own_key)]) + own_key + record
