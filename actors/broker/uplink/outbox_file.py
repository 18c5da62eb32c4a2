"""The outbox of an uplink in one SQLite file. `cluster/uplink/store.py` documents the methods."""

import contextlib
import secrets
import shutil
import sqlite3
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from actors.broker.storage.checked_database import CheckedDatabase
from actors.broker.storage.checksums import Findings, Layout, Row, Table, checksum, put
from actors.broker.storage.damage import report_damage
from actors.broker.storage.database import StoreError
from actors.broker.storage.full_disk import is_disk_full
from cluster.helpers.files import exists
from cluster.uplink.dating import Boot, Times
from cluster.uplink.outbox import ROW_BYTES
from cluster.uplink.retained import DESTINATION
from cluster.uplink.store import TAKEN_PREFIX, DiskError, Numbered, OutboxState, Waiting
from cluster.wire.frames import UNTIL_UNPUBLISHED

FORMAT = 6
"""The version of this database's format (SQLite's user_version). Files of all earlier versions can be read."""
RESERVE_BYTES = 64 << 20
"""The free space below which no readings are added, unless it is more than a tenth of the disk.

SQLite needs space even to delete, so an outbox on a full disk could never drain.
"""
BALLAST_BYTES, SMALL_BALLAST_BYTES = 8 << 20, 1 << 20
"""The size of a file that the outbox keeps beside it, and deletes if other files fill the disk.

The small size is enough for a checkpoint of an outbox of up to SMALL_PAGES.
"""
SMALL_PAGES = 64
REFUSED_MAX, REFUSED_BYTES = 10_000, 4096
"""How many refused readings are kept. A larger one takes one place for each REFUSED_BYTES."""
VACUUM_PAGES = 4096
LOCK_WAIT_S = 2.0

SCHEMA = """
PRAGMA auto_vacuum = INCREMENTAL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS state (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS waiting (place INTEGER PRIMARY KEY, key TEXT, entry BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS waiting_by_key ON waiting (key) WHERE key IS NOT NULL;
CREATE TABLE IF NOT EXISTS numbered (last_sequence INTEGER PRIMARY KEY, readings BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS retained (key TEXT PRIMARY KEY, sent_key TEXT NOT NULL, until_us INTEGER) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS retained_by_end ON retained (until_us) WHERE until_us IS NOT NULL;
CREATE TABLE IF NOT EXISTS refused (place INTEGER PRIMARY KEY, entry BLOB NOT NULL, reason TEXT NOT NULL);
"""

_decode_numbered = msgspec.msgpack.Decoder(list[Numbered]).decode
_STATE = Table("state", ("name",), ("value",), has_side_table=True)
_WAITING = Table("waiting", ("place",), ("key", "entry"), has_side_table=True)
_NUMBERED = Table("numbered", ("last_sequence",), ("readings",), has_side_table=True)
_RETAINED = Table("retained", ("key",), ("sent_key", "until_us"), has_side_table=True)
_REFUSED = Table("refused", ("place",), ("entry", "reason"), has_side_table=True)


def _repair(database: sqlite3.Connection, _: Findings) -> str:
    """Make the counters and sequence numbers agree with the readings that are left."""
    saved, encode = dict(database.execute("SELECT name, value FROM state")), msgspec.msgpack.encode
    batches = database.execute("SELECT readings FROM numbered")
    left = {one.sequence: one for (batch,) in batches for one in _decode_numbered(batch)}
    state = OutboxState(instance=secrets.randbits(63), acknowledged=min(left, default=1) - 1)
    if "state" in saved:
        state = msgspec.msgpack.decode(saved["state"], type=OutboxState)
    state.last_sequence = max([state.last_sequence, *left])
    database.execute("DELETE FROM numbered")
    if numbers := range(state.acknowledged + 1, state.last_sequence + 1):  # they must stay consecutive
        numbered = [left.get(number, Numbered(number, b"", False)) for number in numbers]
        database.execute("INSERT INTO numbered VALUES (?, ?)", (numbers[-1], encode(numbered)))
    [(count, size, last)] = database.execute("SELECT count(*), total(length(entry)), max(place) FROM waiting")
    state.waiting, state.waiting_bytes = count, int(size) + count * ROW_BYTES
    state.last_place = max(state.last_place, last or 0)
    rows = {"state": encode(state), DESTINATION: encode(("", True))}
    if "times" not in saved:  # skip the readings' boot numbers, so that their times count as unknown
        rows["times"] = encode(Times({secrets.randbits(31): Boot("", 0, 0)}))
    database.executemany("REPLACE INTO state VALUES (?, ?)", rows.items())
    # A lost reading may have been a retained value, so all of those are taken from the source again.
    database.execute("DELETE FROM retained WHERE instr(key, ?) = 1", (TAKEN_PREFIX,))
    return "readings that waited in it"


LAYOUT = Layout(
    format=FORMAT,
    script=SCHEMA,
    tables=(_STATE, _WAITING, _NUMBERED, _RETAINED, _REFUSED),
    marker="retained_by_end",
    renaming=(
        "DROP INDEX retained_by_end",
        "CREATE INDEX IF NOT EXISTS retained_until ON retained (until_us) WHERE until_us IS NOT NULL",
    ),
    repair=_repair,
    decoders={
        _NUMBERED: lambda row: _decode_numbered(row[1]),
        _STATE: lambda row: msgspec.msgpack.decode(
            row[1], type={"state": OutboxState, "times": Times}.get(row[0], Any)
        ),
    },
    checked_on_read=(_WAITING, _RETAINED, _REFUSED),
)


class OutboxFile:
    """The SQLite store of an outbox. The constructor raises StoreError if the file is locked or unreadable."""

    def __init__(self, path: Path) -> None:
        self._path, self._ballast = path, path.with_name(f"{path.name}-reserve")
        try:
            self._file = CheckedDatabase(path, LAYOUT, timeout_s=LOCK_WAIT_S)
        except StoreError as error:
            if not is_disk_full(error, path.parent):
                raise
            self._ballast.unlink(missing_ok=True)
            self._file = CheckedDatabase(path, LAYOUT, timeout_s=LOCK_WAIT_S)
        self.damage = self._file.damage

    @property
    def _database(self) -> sqlite3.Connection:
        return self._file.connection

    def close(self) -> None:
        with contextlib.suppress(sqlite3.Error):  # everything is committed, and only the checkpoint can fail
            self._file.close()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with self._file.lock:
                yield
        except (sqlite3.Error, OSError) as error:
            raise DiskError(f"{self._path}: {error}") from error

    def _rows(self, statement: str, *values: object) -> list[Any]:
        with self._errors():
            return self._database.execute(statement, values).fetchall()

    def _checked(self, table: Table, rest: str, *values: object) -> Generator[tuple[Row, bool]]:
        """Yield rows, and whether each is sound. A row can wait for weeks after the check at the start."""
        query = f"SELECT {', '.join(table.columns)}, {table.checksum} FROM {table.with_checksums} {rest}"
        with self._errors(), contextlib.closing(self._database.execute(query, values)) as rows:
            for row in rows:
                if not (is_sound := checksum(row[:-1]) == row[-1]):
                    report_damage(self._path.parent, self._path.name, "has altered rows; their readings are lost")
                yield row[:-1], is_sound

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        self._has_grown = False  # whether this transaction has added readings
        try:
            with self._errors(), self._file.transaction():
                yield
        except DiskError as error:
            if is_disk_full(error, self._path.parent):
                # After a checkpoint, the next transactions overwrite the write-ahead log instead of extending it.
                with contextlib.suppress(DiskError), self._errors():
                    self._ballast.unlink(missing_ok=True)
                    self._database.execute("PRAGMA wal_checkpoint(RESTART)")
            raise
        if self._has_grown:
            with contextlib.suppress(OSError, DiskError):  # the readings are stored, and the next ones try again
                self._keep_ballast()

    def lacks_space(self) -> bool:
        with self._errors():
            usage = shutil.disk_usage(self._path.parent)
        missing_bytes = min(RESERVE_BYTES, usage.total // 10) - usage.free
        if missing_bytes <= 0:
            return False
        [(pages,)], [(page_bytes,)] = self._rows("PRAGMA freelist_count"), self._rows("PRAGMA page_size")
        # An empty outbox must go on forwarding, although other files have filled the disk.
        return bool(pages * page_bytes < missing_bytes and self.waiting(0, 1, 1))

    def _keep_ballast(self) -> None:
        size = BALLAST_BYTES if self._rows("PRAGMA page_count")[0][0] > SMALL_PAGES else SMALL_BALLAST_BYTES
        present = self._ballast.stat().st_size if exists(self._ballast) else 0
        # With at most half of the free space, so that it does not take back what it has just released.
        if present < size and (more := min(size, shutil.disk_usage(self._path.parent).free // 2) - present) > 0:
            self._ballast.touch(0o600)
            with self._ballast.open("ab") as file:
                file.write(bytes(more))

    def load(self, name: str) -> bytes | None:
        return next((value for (value,) in self._rows("SELECT value FROM state WHERE name = ?", name)), None)

    def save(self, name: str, value: bytes) -> None:
        put(self._database, _STATE, [(name, value)])

    def append(self, readings: Sequence[Waiting]) -> None:
        self._has_grown |= bool(readings)
        newest = {one.key: one.place for one in readings if one.key is not None}  # only these rows keep their key
        older = [row for key in newest for row, is_sound in self._checked(_WAITING, "WHERE key = ?", key) if is_sound]
        rows = [(place, key if newest.get(key) == place else None, entry) for place, key, entry in (*older, *readings)]
        put(self._database, _WAITING, rows)

    def waiting(self, after: int, count: int, limit_bytes: int) -> list[Waiting]:
        readings = []
        rows = self._checked(_WAITING, "WHERE place > ? ORDER BY place LIMIT ?", after, count)
        with contextlib.closing(rows):
            for (place, key, entry), is_sound in rows:
                # Zeros cannot be decoded, so the uplink counts the reading as damaged.
                readings.append(Waiting(place, key, entry) if is_sound else Waiting(place, None, bytes(len(entry))))
                limit_bytes -= len(entry)
                if limit_bytes <= 0:
                    break
        return readings

    def delete(self, places: Iterable[int]) -> None:
        ranges: list[list[int]] = []
        for place in places:
            if ranges and ranges[-1][1] == place - 1:
                ranges[-1][1] = place
            else:
                ranges.append([place, place])
        self._database.executemany("DELETE FROM waiting WHERE place BETWEEN ? AND ?", ranges)

    def add_numbered(self, readings: Sequence[Numbered]) -> None:
        put(self._database, _NUMBERED, [(readings[-1].sequence, msgspec.msgpack.encode(readings))])

    def numbered(self) -> list[Numbered]:
        batches = self._rows("SELECT readings FROM numbered ORDER BY last_sequence")
        return [one for (batch,) in batches for one in _decode_numbered(batch)]

    def delete_numbered(self, upto: int) -> None:
        self._rows("DELETE FROM numbered WHERE last_sequence <= ?", upto)

    def set_retained(self, key: str, sent_key: str, until_us: int) -> None:
        until = None if until_us == UNTIL_UNPUBLISHED else until_us
        put(self._database, _RETAINED, [(key, sent_key, until)])

    def retained(self, key: str) -> str | None:
        rows = list(self._checked(_RETAINED, "WHERE key = ?", key))
        return next((sent_key for (_, sent_key, _), is_sound in rows if is_sound), None)

    def delete_fingerprints(self, kept: Collection[str]) -> None:
        waiting = "SELECT ?1 || key FROM waiting WHERE key IS NOT NULL"
        rows = self._rows(f"SELECT key FROM retained WHERE instr(key, ?1) = 1 AND key NOT IN ({waiting})", TAKEN_PREFIX)
        others = (row for row in rows if row[0].removeprefix(TAKEN_PREFIX) not in kept)
        self._database.executemany("DELETE FROM retained WHERE key = ?", others)

    def pop_retained(self, key: str) -> str | None:
        sent_key = self.retained(key)
        self._rows("DELETE FROM retained WHERE key = ?", key)
        return sent_key

    def tidy(self, running_us: int) -> None:
        self._rows("DELETE FROM retained WHERE until_us < ?", running_us)
        [(pages,)] = self._rows("PRAGMA freelist_count")
        for _ in range(VACUUM_PAGES if pages >= VACUUM_PAGES else 0):
            self._rows("PRAGMA incremental_vacuum(1)")  # Python's driver runs only the first step of a larger count

    def add_refused(self, entry: bytes, reason: str) -> int:
        [(last,)] = self._rows("SELECT coalesce(max(place), 0) FROM refused")
        place = last + 1 + len(entry) // REFUSED_BYTES
        put(self._database, _REFUSED, [(place, entry, reason)])
        return self._database.execute("DELETE FROM refused WHERE place <= ?", (place - REFUSED_MAX,)).rowcount

    def refused(self) -> list[tuple[bytes, str]]:
        return [row[1:] for row, is_sound in self._checked(_REFUSED, "ORDER BY place") if is_sound]

    def clear_refused(self) -> None:
        self._rows("DELETE FROM refused")
