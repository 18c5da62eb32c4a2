"""Copies a store's sessions and coordinator's state before their format is raised, as `upgrade.py` does for files.

The server makes the copy in one transaction, in tables without indexes. They are in the cluster's own schema, so the
copy has the same access rights and standbys as the original, and is dropped with it.
"""

import logging
from typing import Final

import msgspec
from psycopg.errors import DiskFull

from actors.broker.storage import store
from actors.broker.storage.database import StoreError, StoreUnavailable
from actors.broker.storage.postgres import FORMAT, Ownership, Postgres, Statement, put_document
from actors.broker.storage.session_tables import LOG, TABLES
from actors.broker.storage.upgrade import COPY, CopyRecord, release_of

PREFIX: Final = "before_upgrade_"
COPIED_ROWS: Final = {
    **dict.fromkeys((table.name for table in (*TABLES, LOG)), "true"),
    **dict.fromkeys(("coordinator_history", "coordinator_names", "format"), "true"),
    "documents": f"name IN ('coordinator.state', '{store.AUTOSCALER_FILE}')",
}
"""The condition for each table's copied rows. Users, keys, dead letters and the matched output never go back."""
DELETE_COPY: Final[tuple[Statement, ...]] = (
    (f"DROP TABLE IF EXISTS {', '.join(PREFIX + name for name in COPIED_ROWS)}", ()),
    ("DELETE FROM documents WHERE name = %s", (COPY,)),
)
_DISCONNECT_HUNG_WRITERS: Final = (
    "SELECT pg_terminate_backend(pid) FROM owners JOIN pg_stat_activity ON backend_xid = owners.xmax"
    " WHERE resource <> 'coordinator' AND wait_event = 'ClientRead'"
)

log = logging.getLogger("kittiwake")


def store_release(store_format: int) -> str:
    """Name the release that wrote a store. Its number is always raised together with the coordinator's."""
    return release_of(store_format + store.FORMAT - FORMAT)


def state_tables(postgres: Postgres) -> list[str]:
    """Return the tables of COPIED_ROWS that exist."""
    listed = postgres.run(("SELECT tablename FROM pg_tables WHERE schemaname = current_schema", ()))
    return [name for name in COPIED_ROWS if (name,) in listed]


def raise_format(postgres: Postgres, coordinator: Ownership) -> None:
    """If the format is older, fence all other writers, copy the state, and raise the format.

    Raises:
        StoreUnavailable: Repeat the call later.
        StoreError: The copy has failed, and the format is unchanged.
    """
    if (found := postgres.stored_format()) >= FORMAT:
        return
    record = CopyRecord(found, store_release(found), state_tables(postgres))
    copies = (f"CREATE TABLE {PREFIX}{name} AS SELECT * FROM {name} WHERE {COPIED_ROWS[name]}" for name in record.names)
    try:
        coordinator.write(
            (_DISCONNECT_HUNG_WRITERS, ()),
            ("UPDATE owners SET holder = '' WHERE resource <> 'coordinator'", ()),  # waits for commits in flight
            *DELETE_COPY,
            *((sql, ()) for sql in copies),
            put_document(COPY, msgspec.json.encode(record)),
        )
    except StoreUnavailable as error:
        if not isinstance(error.__cause__, DiskFull):
            raise
        # Each retry would fill the server's disk again.
        advice = f"add space for a copy of the sessions; until then, {record.release} can still run"
        raise StoreError(f"{error}; {advice}") from error
    postgres.create(upgrade=True)
    log.info("raised the format of the store; its tables %s* have a copy for %s", PREFIX, record.release)
