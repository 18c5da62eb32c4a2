"""The documents that all machines of a cluster share through `store.url`: its run record, users and secrets.

Importing this module does not import psycopg, so commands can use it for clusters without a store as well.
"""

import contextlib
import threading
import time
from collections.abc import Iterator

from actors.broker.storage.database import StoreError
from cluster.config import Config
from cluster.coordinator.lease import EXPIRY_MS, expiry_ms
from cluster.errors import install_hint

FRESH_S = 1.0
"""How long `cached_document` returns a document without reading the store again."""
REFRESH_S = 0.2
"""How long `cached_document` waits for the store before it returns the previous content."""
STALE_S = 5.0
"""After this long without a read, `cached_document` waits for the store for up to as long again.

Otherwise the first request to an idle server could log in as a user who was removed hours ago.
"""


class SharedStore:
    """A connection to the cluster's shared documents. All methods block, and raise StoreError."""

    def __init__(self, config: Config) -> None:
        try:
            from actors.broker.storage.postgres import Documents, Postgres
        except ImportError as error:
            raise StoreError(
                f"store.url needs the PostgreSQL driver psycopg, which cannot be imported: {install_hint('postgres')}"
            ) from error
        self.postgres = Postgres(config)
        self.documents = Documents(self.postgres)
        self.longer_lease_s = (expiry_ms(config.timing.machine_lost_ms) - EXPIRY_MS) / 1000
        """How much later than with the default timing a standby coordinator takes over."""

    def digest(self, name: str) -> bytes | None:
        """Return a hash of a document, to detect a change without transferring the content."""
        rows = self.postgres.run(("SELECT sha256(content) FROM documents WHERE name = %s", (name,)))
        return bytes(rows[0][0]) if rows else None

    def replace(self, name: str, old: bytes | None, new: bytes | None) -> bool:
        """Change a document only if its content is `old`, and return whether it was. None means no document."""
        parameters: tuple[object, ...]
        if old is None:
            sql, parameters = "INSERT INTO documents VALUES (%s, %s) ON CONFLICT DO NOTHING", (name, new)
        elif new is None:
            sql, parameters = "DELETE FROM documents WHERE name = %s AND content = %s", (name, old)
        else:
            sql, parameters = "UPDATE documents SET content = %s WHERE name = %s AND content = %s", (new, name, old)
        return bool(self.postgres.run((f"{sql} RETURNING true", parameters)))

    def check_durable(self) -> None:
        """Raise StoreError if the server confirms commits that are not on its disk. No client can override that."""
        if self.postgres.run(("SHOW fsync", ())) != [("on",)]:
            raise StoreError(
                f"store.url: {self.postgres.name} runs with fsync off, so a crash of its machine would lose "
                "acknowledged publications; set fsync to on in the server's configuration, and reload it"
            )

    def close(self) -> None:
        self.postgres.close()


@contextlib.contextmanager
def open_store(config: Config) -> Iterator[SharedStore]:
    """Connect to the store, and create the cluster's schema if it is missing. Raises StoreError."""
    with contextlib.closing(SharedStore(config)) as store:
        try:
            store.postgres.create()
        except StoreError as error:
            raise type(error)(f"store.url: {error}{_advice(str(error))}") from error
        yield store


def _advice(message: str) -> str:
    """Return what to check after a failed connection. libpq reports these failures only as text."""
    for symptom, advice in (
        ("store.password_file", "the file must exist on every machine"),
        ("password", "check the user in store.url and the password in store.password_file"),
        ("does not exist", "create it in PostgreSQL, or correct store.url"),
        ("permission denied", "the user needs the CREATE privilege on the database"),
        ("read-only", "store.url must include the primary"),
        ("connection", "check that PostgreSQL is running and that this machine can reach it"),
    ):
        if symptom in message:
            return f"; {advice}"
    return ""


def read_document(config: Config, name: str) -> bytes | None:
    """Return a shared document, or None if it does not exist. Raises StoreError."""
    with open_store(config) as store:
        return store.documents.get(name)


class _CachedDocument:
    def __init__(self, config: Config, name: str) -> None:
        self._config, self._name = config, name
        self._content: bytes | StoreError | None = StoreError("store.url: the store has not responded yet")
        self._read_s = float("-inf")
        self._reading: threading.Thread | None = None

    def get(self) -> bytes | None:
        reading, age_s = self._reading, time.monotonic() - self._read_s
        if age_s > FRESH_S and (reading is None or not reading.is_alive()):
            self._reading = threading.Thread(target=self._read, name="store-cache", daemon=True)
            self._reading.start()
            timeout_s = STALE_S if age_s > STALE_S else REFRESH_S
            self._reading.join(None if reading is None else timeout_s)  # the first read has nothing to fall back on
        if isinstance(self._content, StoreError):
            raise StoreError(str(self._content))
        return self._content

    def _read(self) -> None:
        try:
            self._content = read_document(self._config, self._name)
        except StoreError as error:
            if isinstance(self._content, StoreError):
                self._content = error
        self._read_s = time.monotonic()


_cache: dict[tuple[str | None, str, str], _CachedDocument] = {}


def cached_document(config: Config, name: str) -> bytes | None:
    """Return a shared document for a server that must keep responding while the store is unreachable.

    Only the first call waits for the store without a limit. Raises StoreError if the document has never been read.
    """
    return _cache.setdefault((config.store.url, config.name, name), _CachedDocument(config, name)).get()
