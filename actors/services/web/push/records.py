"""Stores the phones and their alarms in the cluster, like the console's acknowledgements.

The records are encrypted, because the matched output may keep them, and they hold keys and people's locations.
"""

import asyncio
import hmac
import secrets
import zlib
from collections.abc import Callable
from typing import Annotated, Final

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import Meta

from actors.services.web.console.alarms.records import RecordStore
from actors.services.web.portal.alarm_log import AlarmResult
from actors.services.web.push.protocol import PushAddress
from cluster.conditions.alarms import severity_rank
from cluster.helpers.turns import in_turns
from cluster.wire.mqtt_state import GuestLogin

NONCE_BYTES: Final = 12
LOAD_S: Final = 60.0


class Circle(msgspec.Struct, frozen=True):
    lat: Annotated[float, Meta(ge=-90, le=90)]
    lon: Annotated[float, Meta(ge=-180, le=180)]
    metres: Annotated[float, Meta(gt=0, le=1e6)]


class Choice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Which alarms a visitor wants, and in which language. The default is all."""

    station: Annotated[str, Meta(max_length=1024)] | None = None
    circle: Circle | None = None
    language: Annotated[str, Meta(max_length=8)] = "en"


class Owner(msgspec.Struct, frozen=True):
    """The login with which a phone has registered. `user` is empty for a visitor without a login."""

    user: str = ""
    identity: str = ""
    guest: GuestLogin | None = None
    proof: bytes = b""
    """The digest of the secret, so that a stolen secret receives nothing once it is replaced."""


class Phone(msgspec.Struct):
    address: PushAddress
    owner: Owner
    choice: Choice
    network: str
    """A digest of the IP address from which it first registered."""
    place: int = 0
    """Its position in `PushedAlarm.states`. A new phone reuses the place of a deleted one."""
    serial: int = 0
    """Phones and alarms are numbered together, so that a phone does not inherit the earlier alarms of its place."""
    seen_s: float | None = None
    """When its browser last registered, in Unix seconds and to within a day. Releases before 0.20 did not store it."""
    failing_since_s: float | None = None
    """The first failure since its service last accepted a message for it, in Unix seconds."""


NOT_CHOSEN, WAITING, SENT = range(3)


class PushedAlarm(msgspec.Struct):
    """An alarm that is active, or whose end some phone has yet to get."""

    tag: str
    """Identifies the condition and key. On the phone, a message replaces the previous one with the same tag."""
    start: AlarmResult
    ended_s: float | None
    states: bytearray
    """NOT_CHOSEN, WAITING or SENT for each phone's place, regarding the newest message."""
    serial: int
    is_regraded: bool = False
    """Whether it has ended only to start with another severity. A mute can hold that start, so the end is sent."""

    @property
    def is_over(self) -> bool:
        return bool(self.ended_s) and not self.is_regraded

    @property
    def severity(self) -> int:
        return severity_rank(self.start.severity)

    def state_of(self, phone: Phone) -> int:
        is_listed = phone.serial < self.serial and phone.place < len(self.states)
        return self.states[phone.place] if is_listed else NOT_CHOSEN


_RECORD_KINDS: Final = {Phone: "phone", PushedAlarm: "pushed"}


class PushRecords:
    """Collects changes, and writes them together. Methods raise KittiwakeError.

    Args:
        verify: Raises if another server may have written since the records were loaded.
    """

    def __init__(self, store: RecordStore, secret: bytes, verify: Callable[[], None]) -> None:
        self.verify = verify
        self._store = store
        self._secret = hmac.digest(secret, b"push digests", "sha256")
        self._cipher = AESGCM(hmac.digest(secret, b"push records", "sha256"))
        self.unsaved: dict[type, dict[int | str, Phone | PushedAlarm | None]] = {kind: {} for kind in _RECORD_KINDS}
        """The changed phones by place, and alarms by tag. None deletes a record."""
        self._saving = asyncio.Lock()

    def digest(self, text: str) -> str:
        return hmac.digest(self._secret, text.encode(), "sha256").hex()[:20]

    async def load[Record: (Phone, PushedAlarm)](self, kind: type[Record]) -> list[Record]:
        """Return the records of a kind, oldest first."""
        records = []
        async for data in in_turns((await self._store.load(_RECORD_KINDS[kind], bytes, LOAD_S)).values()):
            plain = zlib.decompress(self._cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None))
            records.append(msgspec.msgpack.decode(plain, type=kind))
        return sorted(records, key=lambda one: one.serial)

    async def save(self) -> None:
        """Return when all changes so far are on disk."""
        async with self._saving:
            self.verify()
            for kind, what in _RECORD_KINDS.items():
                changes, self.unsaved[kind] = self.unsaved[kind], {}
                try:
                    encrypted = {key: one and self._encrypt(one) async for key, one in in_turns(changes.items())}
                    await self._store.write(what, encrypted)
                except BaseException:
                    self.unsaved[kind] = changes | self.unsaved[kind]
                    raise

    def _encrypt(self, record: object) -> bytes:
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, zlib.compress(msgspec.msgpack.encode(record), 1), None)
