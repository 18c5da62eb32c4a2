"""Puts back the copy that a start made before it raised the format (`actors/broker/storage/upgrade.py`).

Clients have seen the later state, so the sessions get new identities, as in a restore. Records are edited as lists,
which keeps the layout of the release that wrote them. Both functions call `confirm` before they change anything.
"""

import contextlib
import secrets
from collections.abc import Callable
from pathlib import Path

import msgspec

from actors.broker.startup.run_record import DEAD_S, has_coordinator, launch_lock, read_record
from actors.broker.storage.commit_records import delete_records
from actors.broker.storage.database import DamagedFile, DurableConnection, StoreError, store_errors, stored_format
from actors.broker.storage.session_repair import fields_of
from actors.broker.storage.session_store import empty_log, session_files
from actors.broker.storage.session_tables import LOG
from actors.broker.storage.shared_store import SharedStore
from actors.broker.storage.start_check import check_copies, database_records
from actors.broker.storage.store import store_path
from actors.broker.storage.store_import import while_stopped
from actors.broker.storage.upgrade import COPY, OUTBOXES, RECORD, RETURNING, CopyRecord, delete_copy, state_files
from actors.broker.uplink import outbox_file
from actors.tools.backup.sessions import rename_sessions
from cluster.coordinator.stored_state import StoredState
from cluster.helpers.files import exists, sync_folder

_LINEAGE = StoredState.__struct_fields__.index("lineage")  # a position in the coordinator's encoded state


def roll_back_directory(directory: Path, confirm: Callable[[CopyRecord], None]) -> CopyRecord:
    """Move the copy's files into place, or complete an interrupted attempt. Raises StoreError."""
    copy, returning = directory / COPY, directory / RETURNING  # the copy's folder before and during a rollback
    with while_stopped(directory), store_errors(directory):
        file = (returning if exists(returning) else copy) / RECORD
        record = _decoded(file.read_bytes() if exists(file) else None, directory)
        if not exists(returning):
            _check_raised(record, stored_format(directory / record.names[0]), directory)
            confirm(record)
            _prepare(copy, record)
            copy.rename(returning)  # from here on, this release refuses to start
            sync_folder(directory)
        # The first file goes last, because the previous release refuses to start while that has the newer format.
        others = OUTBOXES if record.names[0] in OUTBOXES else [path.name for path in state_files(directory)]
        for name in reversed(dict.fromkeys((*record.names, *others))):
            path = directory / name
            delete_records(path)
            if exists(returning / name):
                Path(f"{path}-wal").unlink(missing_ok=True)
                (returning / name).replace(path)
            elif name not in record.names:  # it was created after the upgrade
                Path(f"{path}-wal").unlink(missing_ok=True)
                path.unlink(missing_ok=True)
            sync_folder(directory)
        delete_copy(returning)
    return record


def _prepare(copy: Path, record: CopyRecord) -> None:
    """Verify and edit the copy in place, which needs little space and is safe to repeat."""
    databases = [copy / name for name in record.names if name.endswith(".db")]
    try:
        check_copies(copy, dict.fromkeys(databases) | database_records(copy), outbox_file.LAYOUT)
    except DamagedFile as error:
        raise StoreError(f"{str(error).rpartition(';')[0]}; nothing was rolled back, so restore a backup") from error
    for path in session_files(copy):
        empty_log(path)
    delete_records(*databases)  # the edits leave the rows' checksums stale
    rename_sessions(copy)
    for path in databases:
        with contextlib.closing(DurableConnection(path, isolation_level=None)) as database:
            database.execute("PRAGMA locking_mode = EXCLUSIVE")
            if path == store_path(copy):
                for (state,) in database.execute("SELECT data FROM memory").fetchall():
                    database.execute("UPDATE memory SET data = ?", (_with_new_lineage(state),))
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # the file will move without its log


async def roll_back_store(store: SharedStore, confirm: Callable[[CopyRecord], None]) -> CopyRecord:
    """Replace the state with its copy in one transaction. Raises StoreError."""
    from actors.broker.storage.postgres import Statement, put_document  # needs psycopg
    from actors.broker.storage.postgres_coordinator import STATE_DOCUMENT
    from actors.broker.storage.postgres_upgrade import COPIED_ROWS, DELETE_COPY, PREFIX, state_tables
    from actors.tools.backup.copied_sessions import renaming_steps

    postgres = store.postgres
    async with launch_lock(store):
        record = _decoded(store.documents.get(COPY), postgres.name)
        _check_raised(record, postgres.stored_format(), postgres.name)
        confirm(record)
        await check_stopped(store)
        # The restored coordinator issues incarnation numbers again, which the later owners would outrank.
        steps: list[Statement] = [("UPDATE owners SET holder = '', rank = 0", ())]
        steps += [(f"DELETE FROM {name} WHERE {COPIED_ROWS[name]}", ()) for name in state_tables(postgres)]
        steps += [(f"INSERT INTO {name} SELECT * FROM {PREFIX}{name}", ()) for name in record.names]
        for (state,) in postgres.run((f"SELECT content FROM {PREFIX}documents WHERE name = %s", (STATE_DOCUMENT,))):
            steps.append(put_document(STATE_DOCUMENT, _with_new_lineage(state)))
        if "sessions" in record.names:
            steps += renaming_steps(postgres, has_log=LOG.name in record.names)
        postgres.run_long(*steps, *DELETE_COPY)
    return record


async def check_stopped(store: SharedStore) -> None:
    """Raise StoreError if a cluster uses the store. The caller must hold the launch lock."""
    if read_record(store) is not None or await has_coordinator(store, DEAD_S):
        raise StoreError(f"a cluster is running on {store.postgres.name}; `kittiwake stop` ends it")


def _decoded(content: bytes | None, place: object) -> CopyRecord:
    if content is None:
        raise StoreError(f"{place} has no copy from before an upgrade; restore a backup")
    try:
        return msgspec.json.decode(content, type=CopyRecord)
    except msgspec.DecodeError as error:
        raise StoreError(f"{place}: the copy's record is damaged ({error}); restore a backup") from error


def _check_raised(record: CopyRecord, found: int, place: object) -> None:
    if found == record.format:  # the start failed after its copy, and the previous release may have run since
        raise StoreError(f"{place}: the format was not raised, so {record.release} starts without a rollback")


def _with_new_lineage(state: bytes) -> bytes:
    """Change the coordinator's state so that uplinks and links send their retained values again."""
    if len(fields := fields_of(state)) <= _LINEAGE:
        return state
    fields[_LINEAGE] = secrets.token_hex(8)
    return msgspec.msgpack.encode(fields)
