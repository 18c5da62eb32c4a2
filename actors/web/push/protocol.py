"""Posts one Web Push message (RFC 8030), encrypted for the browser (RFC 8291) and signed by the server (RFC 8292).

The package `pywebpush` has its own HTTP client, which would avoid the sender's address checks. `http-ece` has no wheel,
so only the tests use it, to decrypt.
"""

from __future__ import annotations

import base64
import hmac
import secrets
import struct
import time
from functools import lru_cache
from typing import Annotated, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import Meta
from yarl import URL

from actors.sinks.consumer import DestinationGoneError, UndeliverableError
from actors.sinks.sender import SEE_OTHER, TIMEOUT_S, WebhookSender
from actors.sinks.urls import AllowedUrls
from cluster.config.web import WebPush
from cluster.errors import ConfigError

CURVE: Final = ec.SECP256R1()
RECORD_BYTES: Final = 4096
KEEP_S: Final = 86_400
"""How long a push service keeps a message for a phone that is offline."""
GONE: Final = (404, 410)


class PushAddress(msgspec.Struct, frozen=True):
    """A browser's push subscription: its URL, its public key and its secret. The keys are in URL-safe base64."""

    endpoint: Annotated[str, Meta(max_length=2048)]
    p256dh: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{87}=?\Z")]
    auth: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{22}(==)?\Z")]


class PushSender:
    """Posts to the allowed push services. The signing key derives from `secret`, so it needs no storage of its own."""

    def __init__(self, settings: WebPush, secret: bytes) -> None:
        self._contact = settings.contact
        self._allowed = AllowedUrls(settings.endpoints)
        self._key = ec.derive_private_key(int.from_bytes(hmac.digest(secret, b"push signature", "sha256")) >> 1, CURVE)
        self.public_key = _encoded(_public_bytes(self._key))
        self._sender = WebhookSender(TIMEOUT_S, accepted_statuses=GONE, refused_statuses=SEE_OTHER)
        self._authorization = lru_cache(256)(self._sign)  # Apple asks for at most one new token an hour

    def check(self, address: PushAddress) -> URL:
        """Return the URL to post to. Raises UndeliverableError unless it belongs to an allowed service."""
        try:
            return self._allowed.check(address.endpoint).with_user(None)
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
            # A service replaces an undelivered message with the same topic, so a start cannot arrive after its end.
            "Topic": hmac.digest(address.auth.encode(), str(message["tag"]).encode(), "sha256").hex()[:32],
        }
        body = encrypt(msgspec.json.encode(message), address, ec.generate_private_key(CURVE), secrets.token_bytes(16))
        if await self._sender.post(url, body, headers) in GONE:
            raise DestinationGoneError(f"{url.host} does not know the subscription")

    async def close(self) -> None:
        await self._sender.close()

    def _sign(self, origin: str, hour: int) -> str:
        claims = {"aud": origin, "exp": (hour + 12) * 3600, "sub": self._contact}
        text = ".".join(_encoded(msgspec.json.encode(one)) for one in ({"typ": "JWT", "alg": "ES256"}, claims))
        r, s = decode_dss_signature(self._key.sign(text.encode(), ec.ECDSA(SHA256())))
        return f"vapid t={text}.{_encoded(r.to_bytes(32) + s.to_bytes(32))}, k={self.public_key}"


def encrypt(plain: bytes, address: PushAddress, key: ec.EllipticCurvePrivateKey, salt: bytes) -> bytes:
    """Return a request's body, as a single record. The key and the salt must be new for each message."""
    theirs, auth = (base64.urlsafe_b64decode(one + "==") for one in (address.p256dh, address.auth))
    ours, shared = (
        _public_bytes(key),
        key.exchange(ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(CURVE, theirs)),
    )
    material = HKDF(SHA256(), 32, auth, b"WebPush: info\0" + theirs + ours).derive(shared)
    cipher = AESGCM(HKDF(SHA256(), 16, salt, b"Content-Encoding: aes128gcm\0").derive(material))
    nonce = HKDF(SHA256(), 12, salt, b"Content-Encoding: nonce\0").derive(material)
    return salt + struct.pack(">IB", RECORD_BYTES, len(ours)) + ours + cipher.encrypt(nonce, plain + b"\2", None)


def _public_bytes(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
