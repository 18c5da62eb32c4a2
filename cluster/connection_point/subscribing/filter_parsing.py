"""Parses cheap filters inline, and offloads expensive ones to a worker process so that delivery is not blocked.

A filter is expensive if its text is long, or if a trial normalisation exceeds a low limit. Its frame, and the client's
later frames, then wait from ParseFilter until FilterParsed. For fairness, each user has at most one task at the worker;
anonymous clients count as one user.

A filter with `$names` needs two tasks: one parses the text, and one normalises it after the values are substituted. A
context change repeats the second (`context/switching.py`).
"""

from typing import Any, Final

import msgspec

from cluster.connection_point.filters.filter_task import (
    DefinitionTask,
    FilterJob,
    FilterTask,
    ParsedDefinition,
    ParsedSubscription,
    Task,
)
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import TURN_US, Session
from cluster.connection_point.state.table import ClientTable
from cluster.language import FilterLimits
from cluster.messages import FilterParsed, ParseFilter
from cluster.wire.frames import Define, Subscribe

CHEAP_CHARACTERS: Final = 400
CHEAP_CONJUNCTIONS: Final = 32
"""The most characters and expanded `or` branches of a filter that is parsed inline, which takes 1 to 6 ms."""


class FilterParsing:
    """Schedules the parsing of all clients' filters, inline or in the worker process."""

    def __init__(self, table: ClientTable, out: Output, limits: FilterLimits) -> None:
        self._table = table
        self._out = out
        self._limits = limits
        self._low_limits = msgspec.structs.replace(limits, conjunctions=min(CHEAP_CONJUNCTIONS, limits.conjunctions))
        self.has_worker = False
        """Whether a worker process is available. Without one, as in a LocalCluster, all filters are parsed inline."""
        self._next: dict[int | None, FilterJob[Any]] = {}
        """For each connection, the parse job of its next frame."""
        self._awaited: dict[int | None, FilterJob[Any]] = {}
        """For each connection, the filter parsing job that its next frame is waiting for."""
        self._in_flight: dict[str, FilterJob[Any]] = {}
        """For each user, the job that the worker is running."""

    def subscription(self, session: Session, frame: Subscribe) -> FilterJob[ParsedSubscription]:
        """Return the parse job for a client's next Subscribe frame. The job is cached until `forget`."""
        assert session.connection is not None, "a request needs a connection"
        protocol = self._table.connections[session.connection].endpoint.mqtt
        tree = None if protocol is None else protocol.requested_tree(frame.request)
        return self._job(session, FilterTask(frame.filter, session.permission, self._limits, tree))

    def definition(self, session: Session, frame: Define) -> FilterJob[ParsedDefinition]:
        """Return the parse job for a client's next request to define a condition. It is cached until `forget`."""
        return self._job(session, DefinitionTask(frame, session.permission, self._limits))

    def _job(self, session: Session, task: Task) -> FilterJob[Any]:
        job = self._next.get(session.connection)
        if job is None or job.task != task:  # the task also differs if the permission has changed
            job = self._next[session.connection] = FilterJob(task)
        return job

    def must_wait(self, session: Session, job: FilterJob[Any], text: str) -> bool:
        """Return whether a client's next frame must wait for the worker process, and record the job it waits for."""
        if self.is_ready(job, text):
            self._awaited.pop(session.connection, None)
            return False
        self._awaited[session.connection] = job
        return True

    def is_ready(self, job: FilterJob[Any], text: str) -> bool:
        """Return whether a filter's parse result is available without waiting for the worker process.

        If it is not, submit the job to the worker, unless the user already has a task there.
        """
        if not self.has_worker or job.result is not None:
            return True
        if not job.needs_worker and len(text) <= CHEAP_CHARACTERS:
            tried = job.task.run(self._low_limits)
            if tried.error is None or tried.error.limit is None:
                job.result = tried
                return True
        job.needs_worker = True
        user = job.task.permission.user
        if user not in self._in_flight:
            self._in_flight[user] = job
            self._out.append(ParseFilter(user, job.task))
        return False

    def allowance_cost(self, cost_us: int) -> int:
        """Return how much of a filter's CPU time to charge to its client's processing time budget.

        With a worker, the charge is capped at one turn. A larger debt would make the connection point run empty rounds.
        """
        return min(cost_us, TURN_US) if self.has_worker else cost_us

    def holds(self, connection: int) -> bool:
        """Return whether the connection's next frame is waiting for the worker process to parse its filter."""
        return connection in self._awaited and self._awaited[connection].needs_worker

    def parsed(self, event: FilterParsed) -> None:
        """Store the worker's result in its job. If the worker failed, run the task inline."""
        job = self._in_flight.pop(event.user)
        job.result, job.needs_worker = event.result or job.peek(), False

    def forget(self, connection: int | None) -> None:
        """Drop a connection's cached parse jobs, after its frame is handled or the connection closes."""
        self._next.pop(connection, None)
        self._awaited.pop(connection, None)
