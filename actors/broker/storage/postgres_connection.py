"""A PostgreSQL connection that runs each call as one transaction, and fails a waiting call after a failover.

A server that is suspended, or that waits for its synchronous standby, neither answers nor closes the connection, and
its kernel still acknowledges TCP keep-alives. A time limit would not help: the abandoned transaction would keep its
locks, and each retry would occupy one more of the server's connections. A call therefore waits for as long as its
server is the primary, and fails as soon as a new connection reaches another server.
"""

import contextlib
import os
import socket
import time
from collections.abc import Generator, Mapping, Sequence
from typing import Any

import psycopg
from psycopg.errors import Diagnostic, PipelineAborted

Statement = tuple[str, Sequence[Any]]
"""SQL with `%s` placeholders, and its parameters."""

OVERDUE_S = 2.0
"""Interval between checks for a new primary while a call has no answer."""

_SERVER = "SELECT inet_server_addr(), inet_server_port(), extract(epoch FROM pg_postmaster_start_time())"
"""Identifies a server, also behind a proxy or a floating address."""


class PrimaryConnection(psycopg.Connection[Any]):
    """A connection in autocommit mode to the server that was the primary when the connection was opened."""

    _parameters: Mapping[str, Any]
    _server: object = None

    @classmethod
    def open(cls, parameters: Mapping[str, Any], setup: str = "") -> PrimaryConnection:
        """Connect with these libpq parameters, and run the SQL script `setup`. Raises psycopg.Error."""
        connection = cls.connect(autocommit=True, **parameters)
        try:
            connection._parameters = parameters
            connection._server = connection.execute(f"{_SERVER}; {setup}").fetchone()
        except BaseException:
            connection.close()
            raise
        return connection

    def commit_all(self, statements: Sequence[Statement]) -> list[tuple[Any, ...]]:
        """Run the statements in one transaction, and return the rows of the last one. Raises psycopg.Error.

        The connection may be closed after an error.
        """
        notices: list[str | None] = []

        def record(notice: Diagnostic) -> None:
            notices.append(notice.source_function)

        self.add_notice_handler(record)
        try:
            if len(statements) == 1:
                cursor = self.execute(statements[0][0], statements[0][1] or None)
            else:
                cursor = self._pipelined(statements)
        finally:
            self.remove_notice_handler(record)
        check_replicated(notices)
        return [] if cursor.description is None else cursor.fetchall()

    def _pipelined(self, statements: Sequence[Statement]) -> psycopg.Cursor[Any]:
        failure: BaseException | None = None
        try:
            with self.pipeline():  # in autocommit mode, a pipeline is one transaction
                try:
                    for sql, parameters in statements:
                        cursor = self.execute(sql, parameters or None)
                except BaseException as error:
                    # If the driver has rejected a statement, ending the pipeline would commit the earlier ones.
                    failure = error
                    self.close()
        except psycopg.Error as error:
            # Leaving an aborted or disconnected pipeline raises an error that hides the server's own.
            first = psycopg.Error if isinstance(error, PipelineAborted) else psycopg.OperationalError
            is_consequence = error.sqlstate is None and isinstance(error.__context__, first)
            failure = failure or (error.__context__ if is_consequence else error)
        if failure is not None:
            raise failure
        return cursor

    def wait[T](self, gen: Generator[Any, Any, T], *arguments: Any, **options: Any) -> T:
        """Extend psycopg's loop for all network I/O, which resumes `gen` ten times a second even without an answer."""
        return super().wait(self._watched(gen), *arguments, **options)

    def _watched[T](self, steps: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        due_s = time.monotonic() + OVERDUE_S
        try:
            wanted = next(steps)
            while True:
                ready = yield wanted
                if not ready and time.monotonic() > due_s:
                    if self._server is None or self._has_new_primary():
                        hang_up(self)
                    due_s = time.monotonic() + OVERDUE_S
                wanted = steps.send(ready)
        except StopIteration as done:
            result: T = done.value
            return result

    def _has_new_primary(self) -> bool:
        try:
            with contextlib.closing(self.open(self._parameters)) as other:
                return other._server != self._server
        except psycopg.Error:
            return False


def check_replicated(notices: Sequence[str | None]) -> None:
    """Raise psycopg.Error if a commit may have missed the synchronous standby, given its notices' source functions."""
    if "SyncRepWaitForLSN" in notices:  # after pg_cancel_backend, PostgreSQL only warns and reports success
        raise psycopg.OperationalError("the commit's wait for the synchronous standby was cancelled")


def hang_up(connection: psycopg.BaseConnection[Any]) -> None:
    """Shut down the socket, so that a blocked database call raises a connection error."""
    with socket.socket(fileno=os.dup(connection.fileno())) as duplicate, contextlib.suppress(OSError):
        duplicate.shutdown(socket.SHUT_RDWR)
