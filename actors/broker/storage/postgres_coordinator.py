"""The coordinator's persistent state in PostgreSQL. Once a coordinator has opened it, no lower term can write to it."""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from actors.broker.storage.database import StoreError
from actors.broker.storage.lease import read_lease
from actors.broker.storage.postgres import Documents, Ownership, Postgres, Statement, put_document
from actors.broker.storage.postgres_upgrade import raise_format
from actors.broker.storage.store import AUTOSCALER_FILE, CoordinatorStore, store_path
from actors.broker.storage.store_calls import Outage, StoreCalls
from cluster.config import Config
from cluster.coordinator.operations import HISTORY
from cluster.coordinator.stored_state import (
    Operation,
    StoredState,
    decode_operation,
    decode_state,
    encode_operation,
    encode_state,
)
from cluster.helpers.files import exists

TABLES = """
CREATE TABLE IF NOT EXISTS coordinator_history (number bigint PRIMARY KEY, document bytea NOT NULL);
CREATE TABLE IF NOT EXISTS coordinator_names (process text PRIMARY KEY, actor text NOT NULL);
"""
STATE_DOCUMENT = "coordinator.state"

log = logging.getLogger("kittiwake")


class PostgresCoordinatorStore:
    """The counterpart of `CoordinatorStore` for the coordinator of one term. All calls block.

    A call that raises StoreUnavailable must be repeated before any other write. Writes raise Fenced once a higher term
    has opened the store.
    """

    def __init__(self, config: Config, term: int) -> None:
        self._postgres = Postgres(config)
        self._ownership = Ownership(self._postgres, "coordinator", term)

    def open(self) -> None:
        """Create the tables if they are missing, lock out all earlier terms, and only then raise an older format."""
        self._postgres.create(TABLES)
        self._ownership.acquire()
        raise_format(self._postgres, self._ownership)

    def clear(self) -> None:
        """Delete the state of the coordinator and of the autoscaler."""
        self._ownership.write(
            ("DELETE FROM documents WHERE name IN (%s, %s)", (STATE_DOCUMENT, AUTOSCALER_FILE)),
            ("DELETE FROM coordinator_history", ()),
            ("DELETE FROM coordinator_names", ()),
        )

    def read(self) -> tuple[StoredState | None, list[Operation]]:
        """Return the saved state (None if there is none) and the operation history, oldest first."""
        state = self.read_state()
        rows = self._postgres.run(("SELECT document FROM coordinator_history ORDER BY number", ()))
        with self._decoding():
            return state, [decode_operation(row[0]) for row in rows]

    def read_state(self) -> StoredState | None:
        """Return only the saved state. This also works before the first `open`."""
        state = Documents(self._postgres).get(STATE_DOCUMENT)
        with self._decoding():
            return None if state is None else decode_state(state)

    @contextlib.contextmanager
    def _decoding(self) -> Iterator[None]:
        try:
            yield
        except msgspec.DecodeError as error:
            raise StoreError(f"{self._postgres.name}: the coordinator's state is unreadable: {error}") from error

    def write(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        """Save the coordinator's state and an optional scaling history entry in one transaction."""
        statements: list[Statement] = [put_document(STATE_DOCUMENT, memory)]
        if entry is not None:
            replace = "ON CONFLICT (number) DO UPDATE SET document = excluded.document"
            statements += [
                (f"INSERT INTO coordinator_history VALUES (%s, %s) {replace}", entry),
                ("DELETE FROM coordinator_history WHERE number <= %s", (entry[0] - HISTORY,)),
            ]
        self._ownership.write(*statements)

    def record_actor(self, process: str, actor: str) -> None:
        replace = "ON CONFLICT (process) DO UPDATE SET actor = excluded.actor"
        self._ownership.write((f"INSERT INTO coordinator_names VALUES (%s, %s) {replace}", (process, actor)))

    def delete_names(self, processes: list[str]) -> None:
        self._ownership.write(("DELETE FROM coordinator_names WHERE process = ANY(%s)", (processes,)))

    def names(self) -> dict[str, str]:
        """Return the recorded Ray actor names by broker process."""
        return dict(self._postgres.run(("SELECT process, actor FROM coordinator_names", ())))

    def read_autoscaler(self) -> bytes | None:
        return Documents(self._postgres).get(AUTOSCALER_FILE)

    def write_autoscaler(self, state: bytes) -> None:
        self._ownership.write(put_document(AUTOSCALER_FILE, state))

    def close(self) -> None:
        self._postgres.close()


class BackgroundStore:
    """A `StateStore` that never blocks: reads come from memory, and writes are committed in order by a thread."""

    def __init__(self, store: PostgresCoordinatorStore, outage: Outage) -> None:
        self._store = store
        self._calls = StoreCalls(outage)
        self._loop = asyncio.get_running_loop()

    async def open(self, *, fresh: bool) -> None:
        """Lock out all earlier terms and load the state, waiting for the store if necessary."""
        await self._calls.submit(self._store.open)
        if fresh:
            await self._calls.submit(self._store.clear)
        self._opened_with = await self._calls.submit(self._store.read)
        self._names = await self._calls.submit(self._store.names)
        self._autoscaler = await self._calls.submit(self._store.read_autoscaler)

    @property
    def pending(self) -> set[asyncio.Task[None]]:
        """The writes that are not committed yet."""
        return self._calls.pending

    def read(self) -> tuple[StoredState | None, list[Operation]]:
        """Return the state and the operation history as they were when the store was opened."""
        return self._opened_with

    def write(self, memory: bytes, entry: tuple[int, bytes] | None) -> asyncio.Future[None]:
        return self._calls.submit(functools.partial(self._store.write, memory, entry))

    def record_actor(self, process: str, actor: str) -> None:
        self._names[process] = actor
        self._write_later(functools.partial(self._store.record_actor, process, actor))

    def actor_of(self, process: str) -> str | None:
        return self._names.get(process)

    def delete_actors(self, is_obsolete: Callable[[str, str], bool]) -> None:
        if obsolete := [process for process, actor in self._names.items() if is_obsolete(process, actor)]:
            for process in obsolete:
                del self._names[process]
            self._write_later(functools.partial(self._store.delete_names, obsolete))

    def read_autoscaler(self) -> bytes | None:
        return self._autoscaler

    def write_autoscaler(self, state: bytes) -> None:
        self._autoscaler = state
        self._loop.call_soon_threadsafe(self._write_later, functools.partial(self._store.write_autoscaler, state))

    def close(self) -> None:
        self._calls.close(self._store.close)

    def _write_later(self, write: Callable[[], None]) -> None:
        def done(writing: asyncio.Task[None]) -> None:
            if not writing.cancelled() and writing.exception() is not None:
                log.error("the coordinator cannot write to the store: %s", writing.exception())

        self._calls.submit(write).add_done_callback(done)


def import_coordinator(source: Path, config: Config) -> list[str]:
    """Copy the coordinator's and the autoscaler's state from a stopped cluster's directory to `config.store`.

    Returns a line for each part that was copied. Raises StoreError, also if the copy differs when it is read back.
    """
    if not exists(store_path(source)):
        return []
    with contextlib.closing(CoordinatorStore(store_path(source))) as old:
        (state, history), autoscaler = old.read(), old.read_autoscaler()
    if state is None:
        return []
    with contextlib.closing(Postgres(config)) as postgres:
        term = read_lease(postgres).term
    with contextlib.closing(PostgresCoordinatorStore(config, term)) as new:
        new.open()
        new.clear()
        memory = encode_state(state)
        new.write(memory, None)
        for operation in history:
            new.write(memory, (operation.number, encode_operation(operation)))
        if autoscaler is not None:
            new.write_autoscaler(autoscaler)
        if (new.read(), new.read_autoscaler()) != ((state, history), autoscaler):
            raise StoreError("the coordinator's state differs after it was copied to the store")
    counts = f"conditions: {len(state.conditions)}, scaling operations: {len(history)}"
    return [f"the coordinator's state ({counts})", *([] if autoscaler is None else ["the autoscaler's state"])]
