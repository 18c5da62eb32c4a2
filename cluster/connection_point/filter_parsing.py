"""Decides where the filter of a new subscription is parsed: here, or by a worker process while notifications go on.

A filter is costly if its text or its normal form is large. The second is found by trying it with a low limit. The
Subscribe frame of a costly filter waits, and the client's later frames behind it, from ParseFilter until FilterParsed.
Each user has one task at the worker at a time, so users take turns; clients without a user count as one user.
"""

from __future__ import annotations

from typing import Final

import msgspec

from cluster.connection_point.filter_task import FilterTask, ParsedSubscription
from cluster.connection_point.filter_work import LONG
from cluster.connection_point.records import Session
from cluster.connection_point.shared import Shared
from cluster.language import FilterLimits
from cluster.messages import FilterParsed, ParseFilter

CHEAP_CHARACTERS: Final = 400
CHEAP_CONJUNCTIONS: Final = 32
"""A filter within both takes about a millisecond at most."""


class FilterParsing:
    """Parses the filters of all clients.

    has_worker: the shell carries out ParseFilter. Without a worker, as in a LocalCluster, all filters are parsed here.
    _next:      by connection, the task for its next frame, and the result once there is one.
    _underway:  by user, the connection and the task that the worker has.
    """

    def __init__(self, shared: Shared, limits: FilterLimits) -> None:
        self._shared = shared
        self._limits = limits
        self._low_limits = msgspec.structs.replace(limits, conjunctions=min(CHEAP_CONJUNCTIONS, limits.conjunctions))
        self.has_worker = False
        self._next: dict[int | None, tuple[FilterTask, ParsedSubscription | None]] = {}
        self._underway: dict[str, tuple[int | None, FilterTask]] = {}

    def must_wait(self, session: Session, text: str) -> bool:
        """Tell whether a subscription has to wait for the worker; give the worker its task when it is its turn."""
        if not self.has_worker or len(text) <= LONG:
            return False
        task = FilterTask(text, session.permission, self._limits)
        known, parsed = self._next.get(session.connection, (None, None))
        if known != task:  # also if the permission has changed meanwhile
            parsed = self._if_cheap(task)
            self._next[session.connection] = task, parsed
        user = session.permission.user
        if parsed is None and user not in self._underway:
            self._underway[user] = session.connection, task
            self._shared.out.append(ParseFilter(user, task))
        return parsed is None

    def holds(self, connection: int) -> bool:
        """Tell whether the next subscription of this connection waits for the worker."""
        return connection in self._next and self._next[connection][1] is None

    def _if_cheap(self, task: FilterTask) -> ParsedSubscription | None:
        if len(task.text) > CHEAP_CHARACTERS:
            return None
        parsed = task._replace(limits=self._low_limits).run()
        return parsed if parsed.error is None or parsed.error.limit is None else None

    def parsed(self, event: FilterParsed) -> None:
        """Keep the worker's result for the frame that waits; run the task here if the worker has failed."""
        connection, task = self._underway.pop(event.user)
        if self._next.get(connection) == (task, None):
            self._next[connection] = task, event.result or task.run()

    def take(self, session: Session, text: str) -> ParsedSubscription:
        """Return what the text of a subscription comes to, once it need not wait."""
        task = FilterTask(text, session.permission, self._limits)
        known, parsed = self._next.pop(session.connection, (None, None))
        return parsed if parsed is not None and known == task else task.run()

    def peek(self, session: Session, text: str) -> ParsedSubscription:
        """Return the same as `take`, and keep it for that."""
        parsed = self.take(session, text)
        self._next[session.connection] = FilterTask(text, session.permission, self._limits), parsed
        return parsed

    def forget(self, connection: int) -> None:
        """Drop what was parsed for a connection that has ended."""
        self._next.pop(connection, None)
