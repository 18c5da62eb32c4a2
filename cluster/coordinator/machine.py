"""The coordinator: it decides on the view, changes it, and replaces slices that die. No publication goes through it.

    GATHERING    has processes started for the slots of the view and waits for a Join from each
    INSTALLING   Install went to all; each connects its lanes and answers Installed
    RESUMING     after a crash of the coordinator: waits until the slices, which run on meanwhile, have joined again
    SERVING      the connection points let clients in; the view may change
    STOPPING     the connection points have said Bye to their clients

The target is a set of slots. The coordinator goes there one step at a time and looks anew after each, so that a
later target takes effect from wherever the cluster is, and its own crash at any point costs no more than the step:

    newcomers    are started, join, connect their lanes and load everything before any other slice hears of them
    a view       with the newcomers, and some key groups moved (`transition.py`); in waves, each as large as the one
                 before allows
    clients      of connection points that are to leave are asked to move
    a last view  without the slices that leave; their processes end when all that they had to send is delivered

A role whose lane is down is lost; `status` says so, and a view change that is not decided yet is aborted. One that
reports nothing for `role_lost_ms`, or is said to have Died by those who run it, is dead: what is left of it is ended,
and another incarnation takes its slot (`recovery.py`). Until then the view does not change. A matcher that has a copy
is not waited for (`recoveries.py`).

It also keeps which client id is logged in where (`sessions.py`), and passes operators' questions about them on
(`questions.py`).

This file takes the events, passes each to the part that decides, and returns the instructions. `__init__.py` lists the
parts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from cluster.config import Config
from cluster.coordinator.arrivals import Arrivals
from cluster.coordinator.attributes import AttributeQuestions
from cluster.coordinator.conditions import ConditionKeeper
from cluster.coordinator.leavers import Leavers
from cluster.coordinator.logins import Logins
from cluster.coordinator.measures import ClusterMeasures
from cluster.coordinator.memory import CoordinatorMemory, Operation
from cluster.coordinator.newcomers import Newcomers
from cluster.coordinator.operations import Operations
from cluster.coordinator.questions import Questions
from cluster.coordinator.records import State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.repairs import Repairs
from cluster.coordinator.requests import Autoscaler, OperatorRequests
from cluster.coordinator.roster import Roster
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.shared import SharedState
from cluster.coordinator.status_document import StatusDocument
from cluster.coordinator.steps import Steps
from cluster.coordinator.users import UserDistribution
from cluster.coordinator.watcher import SliceWatcher
from cluster.coordinator.waves import Waves
from cluster.messages import (
    CONNECTION_POINT,
    Answer,
    AskSeen,
    ClientBegan,
    ClientsMoved,
    ConditionReport,
    ConditionRequest,
    DefinitionsInForce,
    Died,
    Drain,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    Emptied,
    Event,
    Explained,
    Failed,
    FindHome,
    Heartbeat,
    Installed,
    Instruction,
    Join,
    LaneDown,
    LaneUp,
    Left,
    Loads,
    OperatorRequest,
    Peer,
    Rebuilt,
    Received,
    Report,
    SeenLately,
    Send,
    SessionClosed,
    SessionOpened,
    SpawnFailed,
    Status,
    StatusRequest,
    Tick,
    UsersInForce,
)
from cluster.metrics.observed import Observed


class Coordinator:
    """The machine.

    memory, history: what an earlier incarnation has left on disk.
    cold:            the whole cluster was stopped since then, so that no slice runs.
    awaits_users:    nobody is let in before an operator's request has said who the users are.

    The shell sets these, for the status and for operators:

    process:         pid and incarnation of the process that runs this machine, and those of the one that stands by.
    metrics_address: where the metrics are served.
    autoscaler:      answers requests to the autoscaler; None without one.
    """

    def __init__(
        self,
        config: Config,
        memory: CoordinatorMemory | None = None,
        history: Sequence[Operation] = (),
        *,
        cold: bool = False,
        awaits_users: bool = False,
    ) -> None:
        shared = self._shared = SharedState(config, memory or CoordinatorMemory())
        if awaits_users:
            shared.memory.users = None
        roster = self._roster = Roster(shared)
        questions = self._questions = Questions()
        self._logins = Logins(shared)
        self._attributes = AttributeQuestions(shared)
        operations = self._operations = Operations(shared, history)
        waves = Waves(shared)
        newcomers = Newcomers(shared, roster)
        leavers = self._leavers = Leavers(shared, roster)
        steps = self._steps = Steps(shared, roster, operations, newcomers, leavers, waves)
        scaling = ScaleRequests(shared, operations, waves, steps)
        conditions = self._conditions = ConditionKeeper(shared, config, roster)
        users = self._users = UserDistribution(shared, roster, conditions)
        repairs = self._repairs = Repairs(shared, operations, scaling)
        recoveries = self._recoveries = Recoveries(shared, config, roster, questions, leavers, steps, scaling, repairs)
        arrivals = self._arrivals = Arrivals(shared, config, roster, steps, recoveries)
        self._watcher = SliceWatcher(shared, questions, newcomers, leavers, steps, recoveries, arrivals)
        self._measures = ClusterMeasures(shared, operations)
        self._status = StatusDocument(shared, config.name, roster, operations, recoveries)
        self._requests = OperatorRequests(shared, operations, scaling, questions, users, conditions)
        self._cold = cold
        self.process: Mapping[str, int] | None = None
        self.metrics_address = ""
        self.autoscaler: Autoscaler | None = None

    @property
    def state(self) -> State:
        """What the cluster is doing."""
        return self._shared.state

    @property
    def calm(self) -> bool:
        """Whether the cluster serves and no operation, view change or recovery is under way."""
        return self.state is State.SERVING and not self._measures.changing

    def start(self) -> list[Instruction]:
        """Return the first instructions: to start the slices' processes, unless they still run."""
        self._conditions.start()
        self._arrivals.start(cold=self._cold)
        return self._taken()

    def handle(self, event: Event) -> list[Instruction]:
        """Take one event; return what to do about it, in order."""
        shared = self._shared
        match event:
            case Received(peer, StatusRequest()):
                shared.out.append(Send(peer, Status(msgspec.json.encode(self.status()))))
            case Received(peer, OperatorRequest("why" | "clients" | "usage") as request):
                self._requests.pass_on(peer, request)
            case Received(peer, OperatorRequest() as request):
                answer = self._requests.answer(request, self.autoscaler)
                shared.out.append(Send(peer, answer))
            case Received(peer, Join() as join):
                self._arrivals.join(peer, join)
            case Received(peer, message) if peer in shared.records:
                shared.records[peer].heard_ms = shared.now_ms
                self._received(peer, message)
            case LaneUp(peer) | LaneDown(peer) if peer in shared.records:
                self._watcher.lane(peer, up=isinstance(event, LaneUp))
            case SpawnFailed(peer, incarnation, reason) if self._is(peer, incarnation):
                self._watcher.not_started(peer, reason)
            case Loads(peer, incarnation) if self._is(peer, incarnation):
                self._watcher.loads()
            case Died(peer, incarnation, reason) if self._is(peer, incarnation):
                self._watcher.died(peer, reason)
            case Tick(now_ms):
                self._watcher.tick(now_ms)
                self._repairs.go_on()
                self._conditions.tick()
            case _:
                pass
        return self._taken()

    def _is(self, peer: Peer, incarnation: int) -> bool:
        record = self._shared.records.get(peer)
        return record is not None and record.incarnation == incarnation

    def _taken(self) -> list[Instruction]:
        out, self._shared.out = self._shared.out, []
        return out

    def _received(self, peer: Peer, message: Any) -> None:
        """Pass the message of a slice to the part that it is for."""
        record = self._shared.records[peer]
        match message:
            case Heartbeat(counters):
                record.counters = counters
            case Report():
                record.measured_before, record.measured = record.measured, message
            case Installed():
                self._arrivals.installed(peer, message)
            case Rebuilt():
                self._recoveries.answered(peer, message)
            case Explained():
                self._shared.out += self._questions.answered(peer, message)
            case (
                SessionOpened()
                | SessionClosed()
                | DurableHomes()
                | DurableMoved()
                | DurableEnded()
                | FindHome()
                | ClientBegan()
            ):
                self._logins.take(peer, message)
            case ConditionRequest() | ConditionReport() | DefinitionsInForce():
                self._conditions.take(peer, message)
            case UsersInForce():
                self._users.in_force(peer, message)
            case AskSeen() | SeenLately():
                self._attributes.take(peer, message)
            case Emptied(number):
                self._leavers.emptied(peer, number)
                self._steps.go_on()
            case ClientsMoved(number):
                self._leavers.moved(peer, number)
                self._steps.go_on()
            case Left():
                self._leavers.left(peer)
                self._steps.left(peer)
                self._steps.go_on()
            case Failed():
                self._steps.failed(peer, message)
            case _:
                self._steps.answered(peer, message)

    # What the shell asks -----------------------------------------------------------------------------------------

    def stop(self) -> list[Instruction]:
        """Return the instructions that end the cluster: connection points say goodbye to their clients."""
        self._shared.state = State.STOPPING
        return [Send(peer, Drain()) for peer in sorted(self._shared.records) if peer.layer == CONNECTION_POINT]

    def processes(self) -> list[tuple[Peer, int]]:
        """Return every slice that was started and not stopped, with its incarnation; in the direction of the data."""
        return self._roster.processes()

    def ask(self, request: OperatorRequest) -> tuple[Answer, list[Instruction]]:
        """Answer a request that comes from this process, such as the autoscaler's. Follow the instructions as usual."""
        return self._requests.answer(request, self.autoscaler), self._taken()

    def operation(self, number: int) -> Operation | None:
        """Return the operation of this number, None if the history does not have it."""
        return self._operations.find(number)

    def status(self) -> dict[str, object]:
        """Return the cluster as a JSON document: its state, and a row for each slot."""
        return self._status.document(self.process, self.metrics_address) | {"users": self._users.state()}

    def observed(self) -> Observed:
        """Return what is known of the cluster at this moment."""
        return self._measures.observed()

    def gauges(self) -> dict[str, int]:
        """Return the coordinator's own counters, and what it holds, by the keys of `metrics/catalogue.py`."""
        return self._measures.gauges()

    def histograms(self) -> dict[str, list[int]]:
        """Return its own histograms, by the keys of a Report."""
        return self._measures.histograms()

    def endpoints(self) -> dict[Peer, str]:
        """Return the addresses of the slices' metrics, without the slices that serve none."""
        return self._measures.endpoints()
