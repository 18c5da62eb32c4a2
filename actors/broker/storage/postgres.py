"""Connects to the PostgreSQL database named by `store.url`, and fences the processes that write to it.

Each cluster has its own schema. All calls block, so callers run them in a thread.

A call that raises StoreUnavailable may or may not have been committed. `Ownership.write` is safe to repeat, because
each transaction records its batch number. Statements passed directly to `Postgres.run` must be idempotent.
"""

import contextlib
import hashlib
import secrets
import threading
from collections.abc import Iterator
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from actors.broker.storage.database import WITH_LOG, Fenced, StoreError, StoreUnavailable, without_log
from actors.broker.storage.postgres_connection import PrimaryConnection
from actors.broker.storage.postgres_connection import Statement as Statement
from actors.broker.storage.secret_files import read_secret_file
from cluster.config import Config
from cluster.errors import ConfigError, newer_format

FORMAT = 15
"""The version of the schema. Raise it with any change to a table or to the encoding of its values."""

SEND_TIMEOUT_MS = 2000
"""How long the server may leave sent data unread before the connection counts as dead (libpq's `tcp_user_timeout`)."""
_LONGEST_SEND_TIMEOUT_MS = 128_000
_NAME_BYTES = 63
"""PostgreSQL truncates longer names."""

_CONNECTION_DEFAULTS = {
    "target_session_attrs": "read-write",  # of several hosts, use the primary
    "connect_timeout": 2,
    "keepalives_idle": 1,
    "keepalives_interval": 1,
    "keepalives_count": 2,
}
"""libpq parameters that detect a silent server within seconds. The URL can override them."""

# The server must also notice a silent client, whose open transaction would otherwise keep its locks for hours.
# Queue tables grow faster than their statistics, and only a plain index scan marks the entries of deleted rows as dead.
# A commit must wait for the disk and any synchronous standby. The setting is made even if it is right, so that a reload
# of the server's configuration cannot weaken it.
_SESSION = """
SELECT set_config(name, CASE WHEN setting IN ('off', 'local') THEN 'on' ELSE setting END, false)
    FROM pg_settings WHERE name = 'synchronous_commit';
SET tcp_user_timeout = 2000;
SET tcp_keepalives_idle = 1; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 2;
SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off;
SET search_path = "{schema}";
"""

_FENCED, _REPEATED, _BEHIND = "KW001", "KW002", "KW003"  # the SQLSTATE codes that `begin_batch` raises
_BASE = f"""
CREATE TABLE IF NOT EXISTS format (id boolean PRIMARY KEY DEFAULT true CHECK (id), version integer NOT NULL);
CREATE TABLE IF NOT EXISTS documents (name text PRIMARY KEY, content bytea NOT NULL);
CREATE TABLE IF NOT EXISTS owners (
    resource text PRIMARY KEY, rank bigint NOT NULL, holder text NOT NULL, batch bigint NOT NULL
) WITH (fillfactor = 10);
CREATE OR REPLACE FUNCTION begin_batch(the_resource text, the_holder text, the_batch bigint) RETURNS void AS $$
DECLARE
    last_batch bigint;
BEGIN
    SELECT batch INTO last_batch FROM owners WHERE resource = the_resource AND holder = the_holder FOR UPDATE;
    IF NOT FOUND THEN
        RAISE 'another process has taken over %', the_resource USING ERRCODE = '{_FENCED}';
    ELSIF last_batch >= the_batch THEN
        RAISE 'the batch is already committed' USING ERRCODE = '{_REPEATED}';
    ELSIF last_batch < the_batch - 1 THEN
        RAISE 'the database has lost % committed transactions of %; use synchronous replication',
            the_batch - 1 - last_batch, the_resource USING ERRCODE = '{_BEHIND}';
    END IF;
    UPDATE owners SET batch = the_batch WHERE resource = the_resource;
END $$ LANGUAGE plpgsql;
INSERT INTO format (version) VALUES ({FORMAT}) ON CONFLICT (id) DO UPDATE
    SET version = {FORMAT} + format.version / {WITH_LOG} * {WITH_LOG};
"""

_TRANSIENT = ("08", "40", "53", "55P03", "57", "58030", "25006")
"""SQLSTATE prefixes of errors that can pass: connection, rollback, resources, locks, shutdown, I/O and read-only."""


class _Repeated(StoreError):
    """An earlier attempt to write the batch was committed."""


class Postgres:
    """A connection to the cluster's schema that opens on first use and reopens after a failure.

    Threads may share an instance; their calls run one at a time. Raises StoreError if the URL is invalid.
    """

    def __init__(self, config: Config) -> None:
        assert config.store.url is not None
        try:
            given = conninfo_to_dict(config.store.url)
        except psycopg.Error:
            # libpq's message quotes the URL, which may contain a password.
            raise StoreError("store.url is not a valid PostgreSQL URL") from None
        if any("@" in str(given.get(key, "")) for key in ("host", "port", "dbname")):
            # libpq has split the URL inside the password, and its messages would quote a part of the password.
            raise StoreError("store.url: percent-encode any @ or / in the password, or use store.password_file")
        # Without a client encoding, psycopg returns the text of an SQL_ASCII database as bytes.
        self._parameters: dict[str, Any] = (
            _CONNECTION_DEFAULTS | {"application_name": "kittiwake"} | given | {"client_encoding": "UTF8"}
        )
        self._send_timeout_ms = SEND_TIMEOUT_MS
        self._password_file = config.store.password_file
        self._connection: PrimaryConnection | None = None
        self._lock = threading.Lock()
        self.schema = _schema_name(config.name)
        self.name = f"PostgreSQL at {given.get('host', 'localhost')}, database {given.get('dbname', '(default)')}"
        """Names the store in messages, without credentials."""

    def create(self, ddl: str = "", *, upgrade: bool = False) -> None:
        """Create the schema if it is missing, and run `ddl`, which must use IF NOT EXISTS.

        Args:
            upgrade: Raise an older format, which locks out its release. The caller must own the whole store.

        Raises:
            StoreUnavailable: Repeat the call later.
            StoreError: A newer version has written the schema, or the user may not create tables.
        """
        version = self.stored_format()
        if version > FORMAT:
            raise StoreError(f"{self.name}: {newer_format(version, FORMAT)}")
        is_kept = version == FORMAT or (version > 0 and not upgrade)
        script = ddl if is_kept else f'CREATE SCHEMA IF NOT EXISTS "{self.schema}"; {_BASE} {ddl}'
        if script:
            # IF NOT EXISTS fails in concurrent transactions, so they take turns. The lock ends with the transaction.
            self.run((f"SELECT pg_advisory_xact_lock(hashtext('{self.schema}')); {script}", ()))

    def stored_format(self) -> int:
        """Return the version of the schema, or 0 if there is none. Raises like `run`."""
        exists = self.run(("SELECT to_regclass('format')", ()))[0][0] is not None
        return without_log(self.run(("SELECT version FROM format", ()))[0][0]) if exists else 0

    def run(self, *statements: Statement) -> list[tuple[Any, ...]]:
        """Run the statements in one transaction and one round trip, and return the rows of the last statement.

        Raises:
            StoreUnavailable: The server is unreachable, full or read-only, or refuses the login.
            StoreError: The server rejected a statement.
        """
        with self._lock:
            try:
                if self._connection is None or self._connection.closed:
                    self._connection = self._connect()
                rows = self._connection.commit_all(statements)
            except psycopg.Error as error:
                failure = self._translate(error)
                if isinstance(failure, StoreUnavailable):
                    if self._connection is not None and error.sqlstate is None and len(statements) > 1:
                        # The server reads nothing while it runs a statement, so the timeout may have ended a healthy
                        # connection. With the same timeout, every retry of a large transaction would end that way.
                        self._send_timeout_ms = min(4 * self._send_timeout_ms, _LONGEST_SEND_TIMEOUT_MS)
                    self._disconnect()  # the primary may have changed
                raise failure from error
            if self._send_timeout_ms != SEND_TIMEOUT_MS:  # reconnect, to return to the short timeout
                self._send_timeout_ms = SEND_TIMEOUT_MS
                self._disconnect()
            return rows

    def run_long(self, *statements: Statement) -> None:
        """Like `run`, for a transaction that is not retried, and in which the server may read nothing for a while."""
        self.close()
        self._send_timeout_ms = _LONGEST_SEND_TIMEOUT_MS
        self.run(*statements)

    @contextlib.contextmanager
    def snapshot(self) -> Iterator[PrimaryConnection]:
        """Open a connection that reads the whole schema as it was at one instant. Raises like `create`."""
        try:
            with self._connect() as connection, connection.transaction():
                connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
                if connection.execute("SELECT to_regclass('format')").fetchall()[0][0] is not None:
                    ((version,),) = connection.execute("SELECT version FROM format").fetchall()
                    if without_log(version) > FORMAT:
                        raise StoreError(f"{self.name}: {newer_format(without_log(version), FORMAT)}")
                yield connection
        except psycopg.Error as error:
            raise self._translate(error) from error

    def close(self) -> None:
        with self._lock:
            self._disconnect()

    def _connect(self) -> PrimaryConnection:
        parameters: dict[str, Any] = {"tcp_user_timeout": self._send_timeout_ms} | self._parameters
        if self._password_file is not None:
            try:
                parameters["password"] = read_secret_file(self._password_file).strip("\r\n")
            except ConfigError as error:
                raise StoreUnavailable(f"store.password_file: {error}") from error
        return PrimaryConnection.open(parameters, _SESSION.format(schema=self.schema))

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _translate(self, error: psycopg.Error) -> StoreError:
        code = error.sqlstate
        message = f"{self.name}: {error.diag.message_primary or ' '.join(str(error).split())}"
        if code == _FENCED:
            return Fenced(message)
        if code == _REPEATED:
            return _Repeated(message)
        is_transient = isinstance(error, psycopg.OperationalError) if code is None else code.startswith(_TRANSIENT)
        return StoreUnavailable(message) if is_transient else StoreError(message)


def _schema_name(cluster: str) -> str:
    name = f"kittiwake_{cluster}"
    if len(name) <= _NAME_BYTES:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:12]
    return f"{name[: _NAME_BYTES - len(digest) - 1]}_{digest}"


class Ownership:
    """The exclusive right to write one resource, such as the sessions of a slot.

    `rank` orders the owners, for example by incarnation. A process cannot take over from one of higher rank.
    """

    def __init__(self, postgres: Postgres, resource: str, rank: int) -> None:
        self._postgres = postgres
        self._resource = resource
        self._rank = rank
        self._holder = secrets.token_hex(8)
        self._committed = 0  # the number of this owner's last confirmed batch

    def acquire(self) -> None:
        """Become the owner, so that no earlier owner can commit any more. Call this before reading the resource.

        Raises:
            StoreUnavailable: Repeat the call later.
            Fenced: An owner of higher rank exists.
        """
        # A former owner that hangs in the middle of a transaction keeps its lock on the row until it is disconnected.
        disconnect = (
            "SELECT pg_terminate_backend(pid) FROM owners JOIN pg_stat_activity ON backend_xid = owners.xmax"
            " WHERE resource = %s AND rank <= %s AND wait_event = 'ClientRead'"
        )
        self._postgres.run((disconnect, (self._resource, self._rank)))
        taken = self._postgres.run(
            (
                "INSERT INTO owners VALUES (%s, %s, %s, 0) ON CONFLICT (resource) DO UPDATE"
                " SET rank = excluded.rank, holder = excluded.holder,"
                " batch = CASE WHEN owners.holder = excluded.holder THEN owners.batch ELSE 0 END"
                " WHERE owners.rank <= excluded.rank RETURNING true",
                (self._resource, self._rank, self._holder),
            )
        )
        if not taken:
            raise Fenced(f"{self._postgres.name}: another process has taken over {self._resource}")

    def write(self, *statements: Statement) -> None:
        """Commit the statements exactly once, provided that this process is still the owner.

        Raises:
            StoreUnavailable: The outcome is unknown. The next call must pass the same statements.
            Fenced: Another process has acquired the resource.
            StoreError: The server rejected a statement, or has lost earlier commits in a failover.
        """
        batch = self._resource, self._holder, self._committed + 1
        try:
            self._postgres.run(("SELECT begin_batch(%s, %s, %s)", batch), *statements)
        except _Repeated:
            # A commit can be visible before a synchronous standby has it. A further commit waits for the standby.
            # That commit may use a new connection, and so reach a new primary that never received the batch.
            confirm = "UPDATE owners SET batch = batch WHERE (resource, holder, batch) = (%s, %s, %s) RETURNING true"
            if not self._postgres.run((confirm, batch)):
                self.write(*statements)
                return
        self._committed += 1


class Documents:
    """Named byte strings that all machines share, such as the users file. Every method is safe to repeat."""

    def __init__(self, postgres: Postgres) -> None:
        self._postgres = postgres

    def get(self, name: str) -> bytes | None:
        rows = self._postgres.run(("SELECT content FROM documents WHERE name = %s", (name,)))
        return bytes(rows[0][0]) if rows else None

    def names(self, prefix: str) -> list[str]:
        rows = self._postgres.run(("SELECT name FROM documents WHERE starts_with(name, %s)", (prefix,)))
        return [name for (name,) in rows]

    def put(self, name: str, content: bytes) -> None:
        self._postgres.run(put_document(name, content))

    def setdefault(self, name: str, content: bytes) -> bytes:
        """Store the content unless the document exists, and return the stored content."""
        keep = "ON CONFLICT (name) DO UPDATE SET content = documents.content RETURNING content"
        return bytes(self._postgres.run((f"INSERT INTO documents VALUES (%s, %s) {keep}", (name, content)))[0][0])

    def delete(self, name: str) -> None:
        self._postgres.run(("DELETE FROM documents WHERE name = %s", (name,)))


def put_document(name: str, content: bytes) -> Statement:
    """Return the statement that creates or replaces a document, for use in a fenced write."""
    replace = "ON CONFLICT (name) DO UPDATE SET content = excluded.content"
    return f"INSERT INTO documents VALUES (%s, %s) {replace}", (name, content)
