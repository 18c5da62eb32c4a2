"""Keeps up to two standby coordinators, each on its own machine and neither on the active coordinator's.

Replacing a standby takes many seconds, and needs Ray's head. The second standby covers that time. It reserves no CPU,
so it never takes the place of a slice.

A standby shows that it is alive by raising a counter in the store, which the active coordinator reads with each renewal
of its lease. A lost standby is therefore replaced after a few seconds, even while Ray still lists its node. Each
standby gets a new actor name, because Ray keeps the old name taken until then.

All other coordinator actors are killed. Ray would otherwise restart them wherever it likes.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import NamedTuple

from actors.broker.storage.lease import Candidate
from actors.broker.supervision.spares import in_own_thread
from actors.broker.supervision.succession import StandbyActors
from cluster.messages import COORDINATOR

STANDBYS = 2
ADOPT_RENEWALS = 3
"""The number of renewals that a new coordinator needs to recognise the standbys that are already running."""
LOST_RENEWALS = 4
"""A standby is lost if its counter is unchanged for this many renewals. An outage of the store thus does not count."""
START_RENEWALS = 60
"""A new standby that has not reported after this many renewals is given up."""
CHECK_S = 0.25

log = logging.getLogger("kittiwake")


class _Starting(NamedTuple):
    actor: str
    node: str
    renewal: int  # the value of `RemoteStandby._renewal` when the actor was created


class RemoteStandby:
    """Creates, monitors and replaces the standbys while `run` is running.

    Args:
        is_confirmed: Returns whether the lease was renewed just now. Nothing is created or killed otherwise.
    """

    def __init__(self, own: Candidate, term: int, actors: StandbyActors, is_confirmed: Callable[[], bool]) -> None:
        self._own = own
        self._term = term
        self._actors = actors
        self._is_confirmed = is_confirmed
        self._renewal = 0  # the number of renewals so far, which serves as the clock
        self._counters: Mapping[Candidate, int] = {}
        self._raised: dict[str, tuple[Candidate, int]] = {}  # by actor: the renewal that last saw its counter change
        self._failed: dict[str, int] = {}  # by node: the renewal at which a standby last failed there
        self._starting: _Starting | None = None
        self._created = 0
        self._is_tidy = False  # whether the surplus actors have been killed since the standbys last changed
        self.ready: list[Candidate] = []
        """The standbys that can take over now, oldest first."""

    def observe(self, counters: Mapping[Candidate, int]) -> None:
        """Record the standbys' counters as read by one renewal of the lease."""
        self._renewal += 1
        for candidate, counter in counters.items():
            if self._counters.get(candidate, counter) != counter:
                self._raised[candidate.actor] = candidate, self._renewal
        self._counters = counters
        self._raised = {name: one for name, one in self._raised.items() if self._renewal - one[1] < LOST_RENEWALS}
        self._actors.on_renewal([one.node for one, renewal in self._raised.values() if renewal == self._renewal])
        nodes, is_silent = self._actors.nodes(), self._actors.is_silent
        alive = {name: one for name, (one, _) in self._raised.items() if one.node in nodes or is_silent(one.node)}
        for lost in self.ready:
            if lost.actor not in alive or alive[lost.actor].node != lost.node:
                self._failed[lost.node] = self._renewal
        by_node: dict[str, Candidate] = {}  # one standby per node; those that were ready keep their places
        for name in (*(one.actor for one in self.ready), *alive):
            if name in alive:
                by_node.setdefault(alive[name].node, alive[name])
        if (ready := list(by_node.values())[:STANDBYS]) != self.ready:
            self.ready, self._is_tidy = ready, False
            self._actors.on_change(ready)
        if (starting := self._starting) is not None:
            if starting.node not in self._vacant_nodes():
                self._starting, self._is_tidy = None, False
            elif self._renewal - starting.renewal > START_RENEWALS:
                self._failed[starting.node] = self._renewal
                self._starting, self._is_tidy = None, False

    def _vacant_nodes(self) -> list[str]:
        """Return the nodes on which a further standby could run, best first."""
        taken = {one.node for one in self.ready}
        return [] if len(taken) == STANDBYS else [node for node in self._actors.nodes() if node not in taken]

    async def run(self) -> None:
        """Repeat `step` until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            try:
                await self.step()
            except Exception as error:
                log.debug("the standby coordinator cannot be created or removed yet: %s", error)

    async def step(self) -> None:
        """Create a standby if one is missing, or else kill the surplus coordinator actors."""
        is_settled = self._renewal >= ADOPT_RENEWALS
        may_adopt = not is_settled and (self._counters or not self._renewal)  # earlier standbys may yet prove alive
        if may_adopt or not self._is_confirmed():
            return
        nodes = self._vacant_nodes()
        if self._starting is None and nodes and self._actors.may_create():
            await self._create(min(nodes, key=lambda node: self._failed.get(node, 0)))
        elif is_settled and not self._is_tidy:
            self._is_tidy = True
            try:
                await self._kill_others()
            except BaseException:
                self._is_tidy = False
                raise

    async def _create(self, node: str) -> None:
        self._created += 1
        name = f"{COORDINATOR}-{self._term}-{self._created}"
        self._is_tidy = False  # a call that fails may still create the actor
        await in_own_thread(self._actors.make, name, node, not self.ready)  # only the first standby reserves CPU
        self._starting = _Starting(name, node, self._renewal)

    async def _kill_others(self) -> None:
        for name in await in_own_thread(self._actors.names):
            kept = {one.actor for one in (self._own, *self.ready, self._starting) if one is not None}
            if name.startswith(COORDINATOR) and name not in kept:
                self._raised.pop(name, None)
                await in_own_thread(self._actors.kill, await in_own_thread(self._actors.find, name))
