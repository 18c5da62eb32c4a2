"""The matched output of a cluster with a store: write-ahead files in PostgreSQL, Parquet segments in object storage.

The store also holds the manifests, so an exit point can start, recover and acknowledge without object storage. Each
slot's owner row fences its earlier writers. The owner sends heartbeats; a slot without heartbeats is *abandoned*, and
any process on any machine may take it over to convert (seal) its remaining rows. Taking over a live owner by mistake
loses nothing: that owner is fenced and replaced.
"""

import contextlib
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from actors.broker.storage.database import Fenced, StoreUnavailable
from actors.broker.storage.postgres import Ownership, Postgres
from actors.broker.storage.store_disk import HEARTBEAT_S, TABLES, StoredFiles, StoreDisk, owner_name
from actors.broker.storage.waiting import Retry, once
from cluster.config import Config
from cluster.exit_point.marks import WrittenMarks
from cluster.messages import ReadOutput
from cluster.output.adopting import STILL_WRITTEN, Adopted, Compacted, compact_slot, left_behind, purge_slot
from cluster.output.continuity import check_manifests
from cluster.output.disk import Disk, LocalDisk, write_whole
from cluster.output.errors import FencedError, OutputError
from cluster.output.manifest import FOLDER, STORE_MARKER, Claim, newest, slot_folder, slots_in
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import TidySettings
from cluster.output.write_ahead import read_marks

ABANDONED_S = 15.0
"""The time without a heartbeat, by the database's clock, after which a slot is considered abandoned."""
CONFIRM_S = 5.0
"""How long a silent slot's owner has to send a heartbeat, once the store is known to accept commits."""
STOPPED_S = 3 * HEARTBEAT_S
"""The time without a heartbeat after which a slot is considered abandoned if the cluster was just stopped."""
ADOPT_S = 5.0
"""The interval at which an exit point looks for abandoned slots."""

_FENCE_REMOVED = """
WITH fenced AS (
    UPDATE owners SET holder = '' FROM output_slots
    WHERE resource = %s || slot AND log = %s AND slot <> ALL (%s) AND heartbeat IS NOT NULL RETURNING slot
) UPDATE output_slots SET heartbeat = NULL WHERE log = %s AND slot IN (SELECT slot FROM fenced)
"""


class _LastOwner(NamedTuple):
    rank: int  # its incarnation; a takeover needs at least this rank
    has_released: bool  # whether it has closed the log or was fenced, instead of merely falling silent


class StoreOutput:
    """An OutputStorage whose write-ahead files are in the store.

    Args:
        disk: The location of the segments, `output.path`.
        local: The folder in which the cluster would keep its write-ahead files without a store.
        retry: Applied to each read from the store.
    """

    def __init__(self, config: Config, disk: Disk, local: LocalDisk, retry: Retry = once) -> None:
        assert config.output.path is not None, "no output is configured"
        self.disk = disk
        self._local = local
        self._cluster = config.name
        self._log = str(disk) if config.output.path.startswith("s3://") else config.output.path
        self._reading, self._writing = Postgres(config), Postgres(config)
        self._retry = retry
        self._files = StoredFiles(self._reading, self._log, retry)
        self._has_tables = False

    @property
    def write_ahead(self) -> StoredFiles:
        if not self._has_tables:
            self._retry(partial(self._reading.create, TABLES))
            self._has_tables = True
        return self._files

    def join(self) -> ExitStack:
        """Register the output in the store. No lock is needed, because an exit point can take over from any process."""
        if not self.is_registered():
            if any(left_behind(self._local, slot) for slot in slots_in(self._local)):
                reason = "holds rows of the matched output that are not in the store: run `kittiwake store import`"
                raise OutputError(reason, file=str(self._local))
            self.check_writer()
            check_manifests(self.disk, self._local)
            self.register({})
        return ExitStack()

    def is_registered(self) -> bool:
        return bool(self.write_ahead.query(("SELECT true FROM output_logs WHERE log = %s", (self._log,))))

    def register(self, files: Mapping[str, bytes]) -> None:
        """Make the store responsible for the log at `output.path`, unless it already is.

        The store receives the log's current manifests, and `files` (contents by path).
        """
        self.check_writer()
        write_whole(self.disk, FOLDER, STORE_MARKER.rpartition("/")[2], self._cluster.encode())
        slots = slots_in(self.disk)
        contents = dict(files)
        for folder in map(slot_folder, slots):
            if (name := newest(self.disk.names(folder))) is not None:
                with contextlib.suppress(FileNotFoundError):  # another process has registered the log and writes to it
                    contents[f"{folder}/{name}"] = self.disk.read(f"{folder}/{name}")
        # Each file gets an empty row at position -1, which shows that it exists, and any content in a row at 0.
        sql = """
            WITH new AS (INSERT INTO output_logs VALUES (%s) ON CONFLICT DO NOTHING RETURNING log),
            slots AS (INSERT INTO output_slots SELECT log, unnest(%s::integer[]), '', 0, NULL FROM new)
            INSERT INTO output_files SELECT log, path, position, CASE position WHEN 0 THEN data ELSE '' END
            FROM new, unnest(%s::text[], %b::bytea[]) AS files (path, data), generate_series(-1, 0) AS position
            WHERE position < 0 OR data <> ''
        """
        self.write_ahead.query((sql, (self._log, slots, list(contents), list(contents.values()))))

    def check_writer(self) -> None:
        """Raise OutputError if another cluster with a store writes to `output.path`."""
        with contextlib.suppress(FileNotFoundError):
            if (owner := self.disk.read(STORE_MARKER).decode(errors="replace")) != self._cluster:
                reason = f"is the matched output of cluster {owner!r}: choose another output.path"
                raise OutputError(reason, file=str(self.disk))

    def take_over(self, slot: int, claim: Claim, settings: TidySettings, retry: Retry) -> StoreLog:
        self.join()
        # A new run of the cluster may count its incarnations from the start.
        self.write_ahead.query(
            (
                "UPDATE owners SET rank = 0 WHERE resource = %s"
                " AND EXISTS (SELECT FROM output_slots WHERE log = %s AND slot = %s AND run <> %s)",
                (owner_name(self._log, slot), self._log, slot, claim.run),
            )
        )
        store = self._acquire(slot, claim.incarnation, retry, claim.run)
        return StoreLog(self, store, SlotWriter(self.disk, store, slot, claim, settings, is_store=True), retry)

    def _acquire(self, slot: int, rank: int, retry: Retry, run: str | None = None) -> StoreDisk:
        """Fence the slot's earlier owners, and open its files. `run` is given by exit points only."""
        ownership = Ownership(self._writing, owner_name(self._log, slot), rank)
        retry(ownership.acquire)
        store = StoreDisk(self._files, ownership, slot, retry)
        store.commit(
            ("INSERT INTO output_slots VALUES (%s, %s, '', 0, NULL) ON CONFLICT DO NOTHING", (self._log, slot)),
            store.update_slot("run = coalesce(%s, run), epoch = 0, heartbeat = now()", run),
        )
        return store

    def _silent_slots(self, silent_s: float) -> dict[int, _LastOwner]:
        """Return the slots that have had no heartbeat for this long."""
        sql = (
            "SELECT slot, coalesce(rank, 0), heartbeat IS NULL FROM output_slots"
            " LEFT JOIN owners ON resource = %s || slot"
            " WHERE log = %s AND (heartbeat IS NULL OR heartbeat < now() - make_interval(secs => %s))"
        )
        rows = self.write_ahead.query((sql, (owner_name(self._log, ""), self._log, silent_s)))
        return {slot: _LastOwner(rank, is_released) for slot, rank, is_released in sorted(rows)}

    def _confirm_abandoned(self, slots: Collection[int]) -> dict[int, int]:
        """Return those of the slots that have no live owner, each with the rank of its last owner."""
        silent = {slot: owner for slot, owner in self._silent_slots(ABANDONED_S).items() if slot in slots}
        if not all(owner.has_released for owner in silent.values()):
            # A primary without its synchronous standby answers reads, but delays all commits, including heartbeats.
            self.write_ahead.query(("UPDATE output_logs SET log = log WHERE log = %s", (self._log,)))
            time.sleep(CONFIRM_S)
            still_silent = self._silent_slots(ABANDONED_S)
            silent = {slot: owner for slot, owner in silent.items() if still_silent.get(slot) == owner}
        return {slot: owner.rank for slot, owner in silent.items()}

    def seal_ended(self, wait_s: float = 0.0) -> Adopted:
        if not wait_s:
            return self.seal_abandoned(once)
        unsealed = [slot for slot in slots_in(self.write_ahead) if left_behind(self.write_ahead, slot)]
        end_s = time.monotonic() + max(wait_s, STOPPED_S + HEARTBEAT_S)
        while set(unsealed) - (silent := self._silent_slots(STOPPED_S)).keys() and time.monotonic() < end_s:
            time.sleep(HEARTBEAT_S / 5)
        done = self._adopt_and_seal({slot: silent[slot].rank for slot in unsealed if slot in silent}, once)
        return done._replace(running=not silent.keys() >= set(unsealed))

    def seal_abandoned(self, retry: Retry) -> Adopted:
        """Convert the write-ahead files of all slots without a live owner to Parquet."""
        silent = [slot for slot in self._silent_slots(ABANDONED_S) if left_behind(self.write_ahead, slot)]
        return self._adopt_and_seal(self._confirm_abandoned(silent) if silent else {}, retry)

    def _adopt_and_seal(self, ranks: Mapping[int, int], retry: Retry) -> Adopted:
        rows = 0
        failed: dict[int, str] = {}
        for slot, rank in ranks.items():
            try:
                with self._adopting(slot, rank, retry, TidySettings()) as (writer, store):
                    try:
                        writer.seal_all(store.keep_alive)
                        writer.tidying.finish(store.keep_alive)
                    finally:
                        rows += writer.sealed_rows
                        writer.close()
            except Fenced, FencedError:
                continue  # another process has taken over the slot
            except (OutputError, OSError) as error:
                failed[slot] = str(error)  # an error in an abandoned slot must not stop the caller
        return Adopted(rows, failed)

    @contextlib.contextmanager
    def _adopting(
        self, slot: int, rank: int, retry: Retry, settings: TidySettings
    ) -> Iterator[tuple[SlotWriter, StoreDisk]]:
        """Own an abandoned slot for the duration of the block. An exit point that has started since outranks `rank`."""
        self.disk.names(FOLDER)  # without object storage, each attempt would only add empty files to the store
        store = self._acquire(slot, rank, retry)
        try:
            yield SlotWriter(self.disk, store, slot, Claim("adopted", 0), settings, is_store=True), store
        finally:
            store.release()

    def compact(self, below_bytes: int, to_bytes: int, grace_s: float) -> dict[int, Compacted]:
        self.join()
        done = dict.fromkeys(slots_in(self.write_ahead), STILL_WRITTEN)
        settings = TidySettings(below_bytes, to_bytes, grace_s=grace_s)
        for slot, rank in self._confirm_abandoned(done).items():
            try:
                with self._adopting(slot, rank, once, settings) as (writer, _):
                    done[slot] = compact_slot(writer, grace_s)
            except Fenced:
                continue  # an exit point has taken over the slot
            except (OutputError, OSError) as error:
                done[slot] = Compacted(str(error), failed=True)
        return done

    def purge(self, slot: int) -> bool:
        if (rank := self._confirm_abandoned([slot]).get(slot)) is None:
            return False
        try:
            with self._adopting(slot, rank, self._retry, TidySettings()) as (writer, store):
                return purge_slot(writer, store.keep_alive)
        except Fenced, FencedError:
            return False  # an exit point has taken over the slot

    def close(self) -> None:
        self._reading.close()
        self._writing.close()


class StoreLog:
    """The log of one exit point (`OwnedLog`), whose write-ahead files and manifest are in PostgreSQL."""

    def __init__(self, output: StoreOutput, store: StoreDisk, writer: SlotWriter, retry: Retry) -> None:
        self.writer = writer
        self._output = output
        self._files = output.write_ahead
        self._store = store
        self._retry = retry
        self._committed_request: ReadOutput | None = None
        self._adopted_s = time.monotonic()

    def keep_alive(self) -> None:
        self._store.keep_alive()

    def prepare_marks(self, request: ReadOutput) -> bool:
        """Return whether no exit point can commit any more rows from before the recovery.

        After a recovery, a publisher's retransmissions may reach another exit point than the originals did. Rows that
        were committed after that exit point had read the marks would be written twice. Each current exit point
        therefore commits its rows together with the recovery's epoch, and fences the exit points that were removed.
        """
        log, slots = self._files.log, list(request.slots)
        if request != self._committed_request:
            fence = (_FENCE_REMOVED, (owner_name(log, ""), log, slots, log))
            self._store.commit(fence, self._store.update_slot("epoch = %s", request.epoch))
            self._committed_request = request
        behind = "SELECT true FROM output_slots WHERE log = %s AND slot = ANY (%s) AND epoch < %s"
        return not self._files.query((behind, (log, slots, request.epoch)))

    def marks(self) -> WrittenMarks:
        return read_marks(self._files)

    def adopt(self, active: Collection[int] | None) -> Adopted:
        if time.monotonic() - self._adopted_s < ADOPT_S:
            return Adopted(0, {})
        self._adopted_s = time.monotonic()
        return self._output.seal_abandoned(self._retry)

    def close(self) -> None:
        self.writer.close()
        with contextlib.suppress(Fenced, StoreUnavailable):  # the next owner cleans up instead
            self._store.release()
