"""What an uplink keeps on disk, and the interface of that disk. Fields may only be appended to these structs."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol

import msgspec

from cluster.errors import KittiwakeError
from cluster.uplink.reading import Reading

UNREADABLE = -(1 << 63)
"""The `time_us` of the placeholder for a damaged reading."""
TAKEN_PREFIX = "\x01taken "
"""Precedes a key in a record of `set_retained` that holds a fingerprint (`retained.py`) instead of a sent key."""
BIRTHS = "births"
"""The name under which `Source.unsaved_births` is saved."""


class DiskError(KittiwakeError):
    """The outbox could not be read or written. The transaction has changed nothing."""

    code = "store"


class Entry(msgspec.Struct, array_like=True, gc=False):
    """A raw reading in the outbox."""

    reading: Reading
    boot: int  # 0 if the reading's time needs no correction
    uptime_us: int
    """With `boot`, when the source accepted the reading (`dating.py`)."""
    queued_us: int
    """The running time (`Times.running_us`) at which it entered the outbox."""


_decode_entry = msgspec.msgpack.Decoder(Entry).decode


def decode_entry(entry: bytes) -> Entry:
    """Decode a stored reading. SQLite does not check the bytes of a value, so a damaged one yields a placeholder."""
    try:
        return _decode_entry(entry)
    except msgspec.DecodeError, UnicodeDecodeError:
        return Entry(Reading({}, time_us=UNREADABLE), boot=0, uptime_us=0, queued_us=(1 << 63) - 1)


class Waiting(NamedTuple):
    """A reading that has no sequence number yet."""

    place: int
    """Its place in the order of arrival."""
    key: str | None
    """Its `Reading.stored_key`, unless a later reading with the same key has arrived."""
    entry: bytes


class Numbered(msgspec.Struct, array_like=True, gc=False):
    """A reading that is bound to a sequence number, and may have been sent."""

    sequence: int
    entry: bytes
    is_replaced: bool
    """Whether a later reading has taken its key, so that it must not be retained."""


class OutboxState(msgspec.Struct, array_like=True):
    """Everything else that is saved with each change of the readings."""

    mark: tuple[int, int] = (0, 0)
    """See `Source.mark`."""
    last_place: int = 0  # the `Waiting.place` of the latest reading
    waiting: int = 0  # the number of readings without a sequence number
    waiting_bytes: int = 0
    backlog_upto: int = 0
    """With `backlog: beside`, the readings after this place go first."""
    instance: int = 0
    """The publisher instance to which the sequence numbers belong."""
    last_sequence: int = 0  # the highest sequence number assigned
    acknowledged: int = 0  # the sequence number up to which the destination has answered
    withdrawals: dict[str, int] = {}
    """The keys to withdraw upstream, each once the reading with this sequence number is acknowledged."""
    interest: bytes | None = b""
    """What upstream wanted when it was last heard, as an encoded normal form: b"" for everything, None for nothing."""
    counts: dict[str, int] = {}
    """How many readings have had each outcome (`status.py`)."""
    last_loss: tuple[int, str] | None = None
    """The running time and the description of the latest loss or refusal."""
    awaited: bytes | None = None
    """The interest whose subscribers a restarted uplink waits for (`interest.py`), encoded like `interest`."""
    reserved: int = 0
    """How many numbers after `last_sequence` belong to the source's positions after `mark` (`reservation.py`)."""


class OutboxStore(Protocol):
    """The disk of an outbox. Every method raises DiskError, and those that write need a transaction."""

    def transaction(self) -> AbstractContextManager[None]:
        """Return a context whose changes are all on disk when it ends, or else all undone."""

    def lacks_space(self) -> bool:
        """Return whether the disk is so full that more readings could prevent deleting the others."""

    def load(self, name: str) -> bytes | None: ...

    def save(self, name: str, value: bytes) -> None: ...

    def append(self, readings: Sequence[Waiting]) -> None:
        """Add readings. Each one takes its key away from any earlier reading."""

    def waiting(self, after: int, count: int, limit_bytes: int) -> list[Waiting]:
        """Return the first readings after a place, ending with the one that reaches either limit."""

    def delete(self, places: Iterable[int]) -> None: ...

    def add_numbered(self, readings: Sequence[Numbered]) -> None: ...

    def numbered(self) -> list[Numbered]:
        """Return the numbered readings in order. Some that are acknowledged may be among them."""

    def delete_numbered(self, upto: int) -> None: ...

    def set_retained(self, key: str, sent_key: str, until_us: int) -> None:
        """Record under which key a reading is retained upstream, and until which running time."""

    def retained(self, key: str) -> str | None:
        """Return the key as it was sent, or None if there is no record of it."""

    def delete_fingerprints(self, kept: Collection[str]) -> None:
        """Delete the records with TAKEN_PREFIX, except those of these keys and of the keys of waiting readings."""

    def pop_retained(self, key: str) -> str | None:
        """Delete the record of a key, and return the key as it was sent."""

    def tidy(self, running_us: int) -> None:
        """Delete the expired records of retained keys, and return unused space to the file system."""

    def add_refused(self, entry: bytes, reason: str) -> int:
        """Keep a reading that upstream has refused. Return how many older ones were deleted to make space."""

    def refused(self) -> list[tuple[bytes, str]]:
        """Return the refused readings and the reasons, oldest first."""

    def clear_refused(self) -> None: ...
