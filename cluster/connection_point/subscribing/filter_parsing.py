"""Decides where a filter is parsed: here, or by a worker process while notifications go on.

A filter is costly if its text or its normal form is large. The second is found by trying it with a low limit. The
frame with a costly filter waits, and the client's later frames behind it, from ParseFilter until FilterParsed.
Each user has one task at the worker at a time, so users take turns; clients without a user count as one user.

A filter with `$names` takes two tasks: one reads its text, and one makes the normal form when the values have been put
in here. A change of context repeats the second (`context/switching.py`).
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from cluster.connection_point.records import TURN_US, Session
from cluster.connection_point.state.output import Output
from cluster.connection_point.subscribing.filter_task import (
    DefinitionTask,
    FilterJob,
    FilterTask,
    ParsedDefinition,
    ParsedSubscription,
    Task,
)
from cluster.language import FilterLimits
from cluster.messages import FilterParsed, ParseFilter
from cluster.wire.frames import Define

CHEAP_CHARACTERS: Final = 400
CHEAP_CONJUNCTIONS: Final = 32
"""A filter within both takes about a millisecond; the worst that was found takes six."""


class FilterParsing:
    """Parses the filters of all clients.

    has_worker: the shell carries out ParseFilter. Without a worker, as in a LocalCluster, all filters are parsed here.
    _next:      by connection, the job for the text of its next frame.
    _awaited:   by connection, the job for which its next frame had to wait when it was last tried.
    _underway:  by user, the job that the worker has.
    """

    def __init__(self, out: Output, limits: FilterLimits) -> None:
        self._out = out
        self._limits = limits
        self._low_limits = msgspec.structs.replace(limits, conjunctions=min(CHEAP_CONJUNCTIONS, limits.conjunctions))
        self.has_worker = False
        self._next: dict[int | None, FilterJob[Any]] = {}
        self._awaited: dict[int | None, FilterJob[Any]] = {}
        self._underway: dict[str, FilterJob[Any]] = {}

    def subscription(self, session: Session, text: str) -> FilterJob[ParsedSubscription]:
        """Return the job for a client's next frame, a Subscribe. It is kept until `forget`."""
        return self._job(session, FilterTask(text, session.permission, self._limits))

    def definition(self, session: Session, frame: Define) -> FilterJob[ParsedDefinition]:
        """Return the job for a client's next frame, a Define. It is kept until `forget`."""
        return self._job(session, DefinitionTask(frame, session.permission, self._limits))

    def _job(self, session: Session, task: Task) -> FilterJob[Any]:
        job = self._next.get(session.connection)
        if job is None or job.task != task:  # also if the permission has changed meanwhile
            job = self._next[session.connection] = FilterJob(task)
        return job

    def must_wait(self, session: Session, job: FilterJob[Any], text: str) -> bool:
        """Tell whether a client's next frame has to wait for the worker, and note that for `holds`."""
        if self.is_ready(job, text):
            self._awaited.pop(session.connection, None)
            return False
        self._awaited[session.connection] = job
        return True

    def is_ready(self, job: FilterJob[Any], text: str) -> bool:
        """Tell whether the job for a filter with this text may be taken; if not, give it to the worker in its turn."""
        if not self.has_worker or job.result is not None:
            return True
        if not job.needs_worker and len(text) <= CHEAP_CHARACTERS:
            tried = job.task._replace(limits=self._low_limits).run()
            if tried.error is None or tried.error.limit is None:
                job.result = tried
                return True
        job.needs_worker = True
        user = job.task.permission.user
        if user not in self._underway:
            self._underway[user] = job
            self._out.append(ParseFilter(user, job.task))
        return False

    def allowance_cost(self, cost_us: int) -> int:
        """Return how much of a filter's cost is taken off its client's allowance.

        With a worker it is one turn at most: the connection point would run empty rounds to pay off a larger debt.
        """
        return min(cost_us, TURN_US) if self.has_worker else cost_us

    def holds(self, connection: int) -> bool:
        """Tell whether the next frame of this connection waits for the worker process to parse its filter."""
        return connection in self._awaited and self._awaited[connection].needs_worker

    def parsed(self, event: FilterParsed) -> None:
        """Keep the worker's result in its job; run the task here if the worker has failed."""
        job = self._underway.pop(event.user)
        job.result, job.needs_worker = event.result or job.peek(), False

    def forget(self, connection: int | None) -> None:
        """Drop the jobs for a frame that is handled, or whose connection has ended."""
        self._next.pop(connection, None)
        self._awaited.pop(connection, None)
