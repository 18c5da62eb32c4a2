"""Injects scaling requests and crashes into a run, and checks the cluster afterwards.

A simulated operator resizes layers and replaces slices with either strategy, may overlap requests, and may abort.
Processes start slowly, fail to start or crash, and timeouts and leases expire early. The coordinator may crash at any
point, even partway through a list of instructions, and recovers from its disk.

Afterwards, every role must serve the same view, each subscription must be only at its owners, no state from an
abandoned view may remain, and an undisturbed change must have moved the minimum number of key groups.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from cluster.access_point.machine import AccessPoint
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.publishing.outcomes import OUTCOMES
from cluster.connection_point.state.counters import DROPPED_FOR
from cluster.coordinator.records import State
from cluster.coordinator.target import PLURALS
from cluster.exit_point.machine import ExitPoint
from cluster.matcher.machine import Matcher
from cluster.messages import (
    COORDINATOR_PEER,
    EXIT_POINT,
    Answer,
    AppendOutput,
    Died,
    Instruction,
    OperatorRequest,
    Peer,
    SpawnFailed,
)
from cluster.view import View, key_group
from cluster.wire.columns import u16
from tests.sim.client import require
from tests.support.cluster.contents import table_rows
from tests.support.cluster.crashes import crash_peer, restart_coordinator_of
from tests.support.cluster.views import fewest_moves, group_holders

if TYPE_CHECKING:
    from tests.sim.world import World

COUNTERS_OF_THE_STOPPED = frozenset(
    {
        "accepted",
        "publications",
        "released",
        "duplicates",
        "matched",
        "unmatched",
        "rejected",
        "notifications",
        "dropped",
        "valid_handed_over",
        *OUTCOMES,
        "abandoned",
        "in_flight",
        *DROPPED_FOR.values(),
    }
)


class Scaling:
    """Scales and crashes the simulated cluster. `stopped` sums the counters of stopped roles by (layer, name)."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.rng
        self.starting: list[tuple[Peer, int]] = []
        self.stopped: dict[tuple[str, str], int] = {}
        self.restarts = 0
        self.troubled: set[int] = set()  # operations disturbed by a fault or another request
        self.deaths = 0
        self.news: list[tuple[Peer, int]] = []  # crashes not yet reported to the coordinator
        self._crash_armed = False
        self._is_coordinator_dead = False  # from a crash in the middle of a step until the restart after that step
        world.assembly.starter = self._start
        world.assembly.stopper = self._stop
        world.assembly.instruct = self._instruct

    # Processes ---------------------------------------------------------------------------------------------------

    def _start(self, peer: Peer, incarnation: int) -> None:
        self._world.note(f"{peer} is to be started as {incarnation}")
        self.starting.append((peer, incarnation))

    def started(self, place: int) -> None:
        """Complete the pending process start at index `place`, or randomly make it fail."""
        peer, incarnation = self.starting.pop(place)
        if self._rng.random() < 0.15 * self._world.plan.trouble and not self._world.healing:
            self._world.note(f"{peer} could not be started")
            self._world.assembly.feed(COORDINATOR_PEER, SpawnFailed(peer, incarnation, "no room"))
            return
        self._world.note(f"{peer} is up as {incarnation}")
        self._world.assembly.spawn(peer, incarnation)

    def _stop(self, peer: Peer, incarnation: int) -> None:
        self.starting = [one for one in self.starting if one != (peer, incarnation)]
        assembly = self._world.assembly
        if assembly.incarnations.get(peer) != incarnation:
            return
        view, recovery = assembly.coordinator._shared.view, assembly.coordinator._shared.recovery
        member = None if view is None else view.member(peer)
        # A failover has taken the matcher out of the view by now.
        is_failed_over = recovery is not None and recovery.replaced.get(peer) == incarnation
        if is_failed_over or (member is not None and member.incarnation == incarnation):
            self.deaths += 1  # wrongly declared dead
            self._trouble()
        self._world.note(f"{peer} is stopped")
        self._count(peer)
        assembly.stop(peer, incarnation)
        self._world.role_stopped(peer)

    def _count(self, peer: Peer) -> None:
        for name, value in self._world.assembly.roles[peer].machine.gauges().items():
            if name in COUNTERS_OF_THE_STOPPED:
                self.stopped[peer.layer, name] = self.stopped.get((peer.layer, name), 0) + value

    # Operator requests and faults

    def scale(self) -> None:
        """Request a new size for one or more layers, or the replacement of a slice."""
        rng = self._rng
        arguments: dict[str, object] = {"strategy": rng.choice(("waves", "waves", "all_at_once"))}
        view = self._world.assembly.coordinator._shared.view
        if rng.random() < 0.2 and view is not None:
            layer = PLURALS[rng.choice(self._world.plan.scaled)]
            arguments["replace"] = [[layer, rng.choice(view.slots(layer))]]
        else:
            scaled = self._world.plan.scaled
            layers = rng.sample(scaled, min(len(scaled), rng.choice((1, 1, 1, 2, 3))))
            arguments |= {layer: rng.randint(1, 3) for layer in layers}
            if self._world.plan.copies and "matchers" in arguments:
                if rng.random() < 0.5:
                    del arguments["matchers"]
                if "matchers" not in arguments or rng.random() < 0.5:
                    arguments["matcher_copies"] = rng.randint(1, 3)
        self._request("scale", arguments)

    def _trouble(self) -> None:
        """Mark the current operation as disturbed, which allows it to move more key groups than the minimum."""
        operation = self._world.assembly.coordinator._operations.present
        if operation is not None:
            self.troubled.add(operation.number)

    def abort(self) -> None:
        """Request that the current operation be aborted."""
        self._request("abort", {})

    def _request(self, command: str, arguments: dict[str, object]) -> None:
        assembly = self._world.assembly
        before = assembly.coordinator._operations.present
        if before is not None and before.state == "running":
            self._trouble()
            self.troubled.add(before.number + 1)  # the operation that follows it
        self._world.note(f"asked: {command} {arguments}")
        answer = assembly.request(OperatorRequest(command, msgspec.json.encode(arguments)))
        if answer is None:
            self._world.note("no answer")
            return
        assert isinstance(answer, Answer), "a request is answered otherwise"
        if answer.error:
            self._world.note(f"refused: {answer.error}")

    def crash_coordinator(self) -> None:
        """Crash and restart the coordinator, either now or partway through its next instructions."""
        if self._world.assembly.coordinator.state is not State.SERVING:
            return
        self._trouble()
        if self._rng.random() < 0.5:
            self._crash_armed = True
        else:
            self._restart()

    def _restart(self) -> None:
        self.restarts += 1
        self._world.note("the coordinator is started anew")
        self.starting = []
        self._is_coordinator_dead = False
        restart_coordinator_of(self._world.assembly)

    def _instruct(self, peer: Peer, instructions: list[Instruction]) -> list[Instruction]:
        """Truncate a role's list of instructions if a crash is due partway through it."""
        if peer.layer == EXIT_POINT and any(isinstance(one, AppendOutput) for one in instructions):
            return self._cut_off(peer, instructions)
        if peer == COORDINATOR_PEER and self._is_coordinator_dead:
            return []
        if peer != COORDINATOR_PEER or not self._crash_armed or len(instructions) < 2:
            return instructions
        self._crash_armed, self._is_coordinator_dead = False, True
        kept = self._rng.randint(0, len(instructions) - 1)
        self._world.note(f"the coordinator dies after {kept} of {len(instructions)} instructions")
        self._world.after_this(self._restart)
        return instructions[:kept]

    def _cut_off(self, peer: Peer, instructions: list[Instruction]) -> list[Instruction]:
        """Occasionally crash an exit point between writing its output and sending its messages."""
        world = self._world
        if world.healing or self._rng.random() > 0.01 * world.plan.deaths * world.plan.trouble:
            return instructions
        view = world.assembly.coordinator._shared.view
        if view is None or view.member(peer) is None or world.assembly.coordinator.state is State.GATHERING:
            return instructions
        kept = self._rng.randint(0, len(instructions))
        world.note(f"{peer} dies after {kept} of {len(instructions)} instructions")
        world.after_this(lambda: self._die(peer))
        return instructions[:kept]

    def _die(self, peer: Peer) -> None:
        if peer in self._world.assembly.roles:
            self.deaths += 1
            self._trouble()
            self._crash(peer, lambda count: self._rng.randint(0, count))

    def _crash(self, peer: Peer, kept: Callable[[int], int]) -> None:
        self._count(peer)
        crash_peer(self._world.assembly, peer, kept)
        self._world.role_stopped(peer)

    def crash_newcomer(self) -> None:
        """Crash a process that has started but is not yet part of a view."""
        assembly = self._world.assembly
        view = assembly.coordinator._shared.view
        leaving = {member.peer for member in assembly.coordinator._shared.stored.leaving}
        if view is None or assembly.coordinator.state is not State.SERVING:
            return
        newcomers = [peer for peer in sorted(assembly.roles) if view.member(peer) is None and peer not in leaving]
        transition = assembly.coordinator._shared.transition
        if not newcomers or (transition is not None and transition.decided):
            return
        peer = self._rng.choice(newcomers)
        self._trouble()
        self._world.note(f"{peer} dies")
        self._crash(peer, lambda count: 0)

    def crash_member(self, chosen: Peer | None = None) -> None:
        """Crash `chosen` or a random role in the view. The coordinator is notified or detects it by timeout."""
        assembly = self._world.assembly
        coordinator = assembly.coordinator
        transition = coordinator._shared.transition
        if self._world.plan.midst and (transition is None or transition.over):
            return
        view = coordinator._shared.view
        if view is None or coordinator.state is State.GATHERING:
            return
        immortal = self._world.plan.immortal
        alive = [one.peer for one in view.members if one.peer in assembly.roles and one.layer != immortal]
        if not alive:
            return
        victims = [peer for peer in alive if peer.layer == self._world.plan.victims]
        if victims and self._rng.random() < 0.8:
            alive = victims
        peer = chosen if chosen in alive else self._rng.choice(alive)
        phase = "nothing" if transition is None else f"the change to {transition.epoch} at {transition.phase.name}"
        self._world.note(f"{peer} dies during {phase}")
        self.deaths += 1
        self._trouble()
        if self._rng.random() < 0.7:
            self.news.append((peer, assembly.incarnations[peer]))
        self._crash(peer, lambda count: self._rng.randint(0, count))

    def told(self, place: int) -> None:
        """Report the pending crash at index `place` to the coordinator."""
        peer, incarnation = self.news.pop(place)
        self._world.note(f"the coordinator is told that {peer} has died")
        self._world.assembly.feed(COORDINATOR_PEER, Died(peer, incarnation, "killed"))

    # Invariants

    @property
    def at_rest(self) -> bool:
        """Whether the cluster has reached the requested sizes and no operation is in progress."""
        coordinator = self._world.assembly.coordinator
        operation = coordinator._operations.present
        return (
            coordinator.state is State.SERVING
            and coordinator._shared.transition is None
            and coordinator._shared.recovery is None
            and not self.news
            and all(
                self._world.assembly.incarnations.get(member.peer) == member.incarnation
                for member in (coordinator._shared.view.members if coordinator._shared.view is not None else ())
            )
            and not coordinator._shared.stored.leaving
            and coordinator._shared.stored.repair is None
            and not any(
                role.machine._leftovers
                for role in self._world.assembly.roles.values()
                if isinstance(role.machine, Matcher)
            )
            and not self.starting
            and (operation is None or operation.state != "running")
        )

    def check_rest(self) -> None:
        """Check that all roles serve the same view and that each subscription is only at its owners."""
        assembly = self._world.assembly
        coordinator = assembly.coordinator
        view = coordinator._shared.view
        assert view is not None, "at rest without a view"
        members = {member.peer: member.incarnation for member in view.members}
        require(members == assembly.incarnations, f"the view has {members}, there are {assembly.incarnations}")
        last = coordinator._operations.history[-1:]
        if not last or last[0].state == "done":
            self._check_grid(view, last[0].copies if last else self._world.plan.config.layers.matcher_copies)
        for peer, role in assembly.roles.items():
            machine = role.machine
            own = machine.parts.membership.view if isinstance(machine, ConnectionPoint) else machine._view  # type: ignore[attr-defined]
            require(isinstance(own, View) and own == view, f"{peer} serves another view")
            if isinstance(machine, Matcher):
                self._check_matcher(peer, machine, view)
            elif isinstance(machine, AccessPoint):
                require(machine._next is None and not machine._unanswered, f"{peer} keeps something of a view change")
                require({epoch for epoch, _ in machine._exit_sequences} <= {view.epoch}, f"{peer} numbers old epochs")
            elif isinstance(machine, ExitPoint):
                require(machine._next is None and machine._handover is None, f"{peer} keeps something of a view change")
                require({epoch for epoch, _ in machine._streams} <= {view.epoch}, f"{peer} keeps old streams")
        self._check_history()

    def _check_grid(self, view: View, copies: int) -> None:
        """Check that the requested matcher copies exist, share no matcher, and have the same even partitioning."""
        require(len(view.copies) == len(view.serving) == copies, f"{len(view.serving)} of {copies} copies serve")
        require(sum(len(copy.matchers) for copy in view.copies) == len(view.matchers), "a matcher owns nothing")
        for copy in view.copies:
            require(fewest_moves(copy.owners, copy.matchers) == 0, "the groups are not spread evenly")
        require(set(group_holders(view)) == set(map(tuple, map(sorted, view.partitions))), "the copies are not alike")

    def check_copies(self, wanted: int) -> None:
        """Check that all matcher copies hold the same subscriptions, `wanted` in number."""
        view = self._world.assembly.coordinator._shared.current_view
        held = [
            {
                subscription: change.normal_form
                for peer in copy.peers
                for subscription, change in table_rows(self._world.assembly.roles[peer].machine.table)
                if u16(copy.owners)[key_group(subscription)] == peer.slot
            }
            for copy in view.copies
        ]
        for index, own in enumerate(held):
            require(len(own) == wanted, f"copy {index} holds {len(own)} subscriptions, the clients {wanted}")
            require(own == held[0], f"copy {index} holds other subscriptions than copy 0")

    def _check_matcher(self, peer: Peer, machine: Matcher, view: View) -> None:
        require(machine._transfer is None and not machine._removed, f"{peer} keeps something of a view change")
        rows = [subscription for subscription, _ in table_rows(machine.table)]
        require(len(machine.index) == len(rows), f"{peer}: {len(machine.index)} in the index, {len(rows)} in the table")
        strays = [one for one in rows if peer.slot not in view.holders(one)]
        require(not strays, f"{peer} holds {strays}, which are others'")

    def _check_history(self) -> None:
        for operation in self._world.assembly.coordinator._operations.history:
            require(operation.state != "running", f"operation {operation.number} never ends")
            if operation.state == "done" and operation.number not in self.troubled:
                require(
                    operation.groups_moved == operation.groups_minimum,
                    f"operation {operation.number} moved {operation.groups_moved}, "
                    f"{operation.groups_minimum} would have done",
                )
