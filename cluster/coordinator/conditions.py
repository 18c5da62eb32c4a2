"""Keeps conditions (named rules that run in the broker) running, and serves requests to define, remove or list them.

Each change to the list (`definitions.py`) is persisted before it is sent to the connection points. A condition runs at
the connection point that stores its durable session. A condition without a session starts at the connection point with
the fewest durable sessions. It cannot start twice, because a session has only one home (`sessions.py`).

The list's *version* counts its changes, and is *in force* once all connection points have applied it. A condition's
*generation* is the version at which it last started with empty state.

A shared rule has a lease, which connection points renew while the rule has subscribers. Leases are not persisted, so a
coordinator restart resets them.
"""

from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec

from cluster.conditions.definition import check_device, check_request, read_definition
from cluster.conditions.parts import part_id, part_ids, parts_of, why_undivided
from cluster.conditions.placement import GATEWAYS_GAUGE, SUMMARISING_GAUGE
from cluster.config import Config
from cluster.coordinator.change_log import log_change
from cluster.coordinator.definitions import DefinitionList
from cluster.coordinator.divisions import DivisionPlanner
from cluster.coordinator.operations import Operations
from cluster.coordinator.records import State
from cluster.coordinator.retirements import RETIRED_KEPT, Retirements
from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.coordinator.start_erasures import StartErasures
from cluster.errors import RefusedError
from cluster.health.verdict import skipped_by_condition
from cluster.helpers.deadlines import NO_DEADLINE, Deadline, soon_if
from cluster.helpers.quantities import plural
from cluster.messages import (
    CONNECTION_POINT,
    ConditionAnswer,
    ConditionReport,
    ConditionRequest,
    Definition,
    DefinitionsInForce,
    Log,
    Peer,
    Send,
    StartCondition,
)
from cluster.messages.conditions import (
    Device,
    DeviceRetired,
    PartReport,
    RetiredDevice,
    definition_warning,
    restart_warning,
)
from cluster.messages.erasures import ErasureRequest
from cluster.rules.keys import BUCKETS
from cluster.wire.frames import Define

START_AGAIN_MS = 500


class ConditionsCommand(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of the `conditions` operator request."""

    action: Literal["define", "replace", "remove", "list", "retire", "retired", "erase", "zones"] = "list"
    name: str = ""
    text: str = ""
    of: list[str] = []
    severity: str | None = None
    if_revision: str | None = None
    place: str | None = None
    device: Device = {}
    at_s: float = 0.0
    """The Unix time of a request to retire a device."""
    retirement: int = 0
    """The id of an earlier `retire` or `erase` request whose result is polled, or 0 to start a new one."""
    erasure: ErasureRequest | None = None
    is_last: bool = False
    """Whether `erasure` is the last batch of the request `name`."""


class AwaitedChange(NamedTuple):
    """A request to change a condition, which is answered once the change is in force at all connection points."""

    peer: Peer
    incarnation: int
    request: ConditionRequest
    version: int  # the version of the list that contains the change
    removed: list[Definition]
    former_generation: int | None  # None if the condition is new


class ConditionKeeper:
    """Sends the condition list to the connection points, starts conditions, and expires unused shared rules."""

    def __init__(self, shared: SharedState, config: Config, roster: Roster, operations: Operations) -> None:
        self._operations = operations
        self._planner = DivisionPlanner(shared, self._new_part_number)
        self._divide_keys = config.folding.divide_keys
        self._shared = shared
        self._roster = roster
        self._limits = config.filter_limits
        self._lease_ms = 1000 * config.folding.shared_lease_s
        self._list = DefinitionList(shared.stored, config)
        self._sent_version = shared.stored.conditions_version
        self._awaited: list[AwaitedChange] = []
        self._start_requested_ms: dict[int, int] = {}
        """The time of the last request to start each condition, keyed by `Definition.generation`."""
        self._renewed_ms: dict[str, int] = {}  # when each shared rule's lease was last renewed
        self._retirements = Retirements()
        self._start_erasures = StartErasures(shared, self._retirements)

    def use(self, config: Config) -> None:
        """Replace the configuration from which `start` loads the conditions."""
        self._list.config = config

    def start(self) -> None:
        """Load the conditions from the configuration."""
        before = dict(self._list.by_name)
        notices = self._list.configure()
        self._shared.out.extend(map(Log, notices + self._restart_warnings(before)))
        self._advance()

    def users_changed(self) -> list[str]:
        """Apply changed user permissions to the conditions. Return a warning for each that stops or restarts."""
        before, after = dict(self._list.by_name), self._list.by_name
        self._list.follow_users()
        self._distribute()
        stopped = {name: "removed" for name in before if name not in after}
        stopped |= {name: one.state for name, one in after.items() if one.is_stopped and one != before[name]}
        text = "the condition {} is {} with its user, and raises no more alarms"
        return [text.format(*one) for one in stopped.items()] + self._restart_warnings(before)

    def _restart_warnings(self, before: dict[str, Definition]) -> list[str]:
        kept = (one for one in self._list.by_name.values() if one.name in before and not one.is_stopped)
        return [
            text for one in kept if (text := restart_warning(one.name, before[one.name].generation, one.generation))
        ]

    def _generation_of(self, name: str) -> int | None:
        return self._list.by_name[name].generation if name in self._list.by_name else None

    def handle(
        self, peer: Peer, message: ConditionRequest | ConditionReport | DefinitionsInForce | DeviceRetired | PartReport
    ) -> None:
        """Handle a connection point's request or report about conditions."""
        match message:
            case ConditionRequest():
                try:
                    self._handle_request(peer, message)
                except RefusedError as error:
                    self._send(peer, ConditionAnswer(message.number, [], error.code, error.reason, error.limit))
            case ConditionReport():
                self._list.reported(message)
            case PartReport():
                self._list.divided(message)
            case DeviceRetired():
                self._retirements.replied(peer, message)
            case DefinitionsInForce(version):
                self._shared.records[peer].conditions_version = version
        self._advance()

    def _handle_request(self, peer: Peer, request: ConditionRequest) -> None:
        if request.action == "list":
            self._send(
                peer, ConditionAnswer(request.number, self._list.listed(request.definition), skipped=self._skipped())
            )
            return
        if request.action == "retire":
            self._retire(peer, request)
            return
        self._renewed_ms.pop(request.definition.name, None)  # the next tick restarts the lease
        if request.action == "renew" and request.definition.kind != "shared":
            return
        former = self._generation_of(request.definition.name)
        removed = self._change(request, request.definition)
        if request.number:  # a lease renewal has the number 0, and gets no reply
            incarnation, version = self._shared.records[peer].incarnation, self._shared.stored.conditions_version
            self._awaited.append(AwaitedChange(peer, incarnation, request, version, removed, former))

    def _retire(self, peer: Peer, request: ConditionRequest) -> None:
        self._list.check_retirement(request.definition)
        incarnation = self._shared.records[peer].incarnation

        def reply(rules: int) -> None:
            record = self._shared.records.get(peer)
            if record is not None and record.incarnation == incarnation:
                self._send(peer, ConditionAnswer(request.number, [], retired=rules))

        self._retirements.start(request.device, request.definition.name, self._shared.now_ms, reply)
        self._log_retirement(request.by, request.device, request.definition.name)
        if not request.definition.name:
            self._store_retired(request.device, request.at_s)

    def _log_retirement(self, by: str, device: Device, name: str) -> None:
        rules = f"the condition {name!r}" if name else "all rules"
        log_change(self._shared, by, f"asked to retire the device {device!r:.1000} in {rules}")

    def _store_retired(self, device: Device, at_s: float) -> None:
        others = [one for one in self._shared.stored.retired if one.device != device]
        self._shared.stored.retired = [*others, RetiredDevice(device, at_s)][-RETIRED_KEPT:]
        self._shared.persist()

    def _retire_for_operator(self, command: ConditionsCommand, by: str) -> dict[str, Any]:
        number = command.retirement
        if not self._retirements.knows(number):
            check_device(command.device)
            self._list.check_retirement(Definition(command.name))
            number = self._retirements.start(command.device, command.name, self._shared.now_ms)
            self._log_retirement(by, command.device, command.name)
            if not command.name:
                self._store_retired(command.device, command.at_s)
            self._advance()
        return {"retirement": number, "rules": self._retirements.result(number)}

    def _erase(self, command: ConditionsCommand, by: str) -> dict[str, Any]:
        number, erasure = command.retirement, command.erasure
        if erasure is None or not erasure.keys:
            raise RefusedError("an erasure needs devices, and the attributes that name them", code="name")
        if self._start_erasures.includes(command.name):  # to repeat it would delete the devices' later state
            return {"retirement": 0, "rules": 0 if self._start_erasures.is_done(command.name) else None}
        if not self._retirements.knows(number):
            done = partial(self._start_erasures.record_done, command.name) if command.is_last else None
            number = self._retirements.start_erasure(erasure, self._shared.now_ms, done)
            log_change(self._shared, by, f"asked to erase {plural(len(erasure.devices), 'device')}")
            self._advance()
        return {"retirement": number, "rules": self._retirements.result(number)}

    def _change(self, request: ConditionRequest | ConditionsCommand, definition: Definition) -> list[Definition]:
        """Apply a change to the list, and return the removed definitions. Raises RefusedError."""
        if request.action == "remove":
            return self._list.remove(definition)
        self._list.define(
            definition,
            replaces=request.action == "replace",
            severity=request.severity,
            if_revision=request.if_revision,
            place=request.place,
        )
        return []

    def answer(self, arguments: bytes, by: str) -> dict[str, Any]:
        """Serve `Admin.conditions` without waiting for the change to apply. Raises KittiwakeError or DecodeError."""
        command = msgspec.json.decode(arguments or b"{}", type=ConditionsCommand)
        if command.action == "retired":
            return {"retired": self._shared.stored.retired}
        if command.action == "zones":
            return {"zones": self._list.by_name.get(command.name, Definition("")).zones}
        if command.action == "retire":
            return self._retire_for_operator(command, by)
        if command.action == "erase":
            return self._erase(command, by)
        former = self._generation_of(command.name)
        if command.action == "remove":
            if not self._change(command, Definition(command.name)):
                raise RefusedError(f"there is no condition {command.name!r}", code="unknown")
        elif command.action != "list":
            check_request(Define(0, "define", command.name, severity=command.severity, place=command.place))
            self._change(command, read_definition(command.name, command.text, command.of, self._limits))
        self._advance()
        skipped = self._skipped()
        return {
            "conditions": [
                self._describe(one, *skipped.get(one.name, (0, ""))) for _, one in sorted(self._list.by_name.items())
            ],
            "version": self._sent_version,
            "in_force": self._version_in_force(),
            "former_generation": former,
        }

    def _skipped(self) -> dict[str, tuple[int, str]]:
        totals = skipped_by_condition(record.counters for record in self._shared.records.values())
        return {name: (total.readings, total.reason) for name, total in totals.items()}

    def _describe(self, condition: Definition, skipped: int, skipped_reason: str) -> dict[str, Any]:
        shares: dict[int, int] = {}  # slot -> number of the condition's key buckets that run there
        for part in parts_of(condition):
            if part.buckets and (slots := self._shared.sessions.stored_at(part_id(condition.name, part.number))):
                home = slots[-1]  # a migrating session is listed twice, with its new home last
                shares[home] = shares.get(home, 0) + part.buckets.bit_count()
        fields = ("name", "text", "of", "kind", "user", "receives", "state", "reason", "generation")
        return {field: getattr(condition, field) for field in (*fields, "severity", "revision", "place")} | {
            "gateways": self._gauge_total(GATEWAYS_GAUGE + condition.name) if condition.is_placed else 0,
            "summarising_gateways": self._gauge_total(SUMMARISING_GAUGE + condition.name) if condition.is_placed else 0,
            "edit_pending": bool(condition.first_receives) and self._version_in_force() < self._sent_version,
            "skipped": skipped,
            "skipped_reason": skipped_reason,
            "connection_point": next(iter(shares), None),
            "spread": [{"connection_point": slot, "share": shares[slot] / BUCKETS} for slot in sorted(shares)],
            "undivided": self._why_undivided(condition) if len(shares) == 1 else "",
        }

    def _gauge_total(self, gauge: str) -> int:
        return sum(record.counters.get(gauge, 0) for record in self._shared.records.values())

    def _why_undivided(self, condition: Definition) -> str:
        if reason := why_undivided(condition):
            return reason
        if len(self._connection_points()) == 1:
            return "the cluster has one connection point"
        if condition.parts:
            return "it is about to be divided"
        keys = self._divide_keys
        return "folding.divide_keys is null" if keys is None else f"it has fewer than {keys:,} keys"

    def is_dividing(self) -> bool:
        """Return whether any keys of a divided condition have yet to reach their connection point."""
        return self._planner.has_work()

    def tick(self) -> None:
        """Remove shared rules whose lease has expired, and start and divide conditions."""
        now_ms = self._shared.now_ms
        names = [name for name, one in self._list.by_name.items() if one.kind == "shared"]
        # Leases do not expire during a recovery, because a failed connection point cannot renew them.
        renewed_ms = self._renewed_ms if self._is_cluster_ready else {}
        self._renewed_ms = {name: renewed_ms.get(name, now_ms) for name in names}
        for name in names:
            if now_ms - self._renewed_ms[name] > self._lease_ms:
                self._list.discard(name)
        self._advance()
        # Once the list is in force, no donor can restart with a division that the list has finished.
        is_due = any(one.parts for one in self._list.by_name.values()) and self._operations.is_settled
        if is_due and self._is_cluster_ready and self._version_in_force() == self._sent_version:
            self._planner.propose()

    def deadline_ms(self) -> Deadline:
        is_divided = any(one.parts for one in self._list.by_name.values())
        return min(
            soon_if(self._awaited or self._retirements.is_busy or self._shared.stored.erasing),
            min(self._renewed_ms.values(), default=NO_DEADLINE) + self._lease_ms + 1,
            self._planner.deadline_ms() if is_divided else NO_DEADLINE,
        )

    def _new_part_number(self) -> int:
        """Use up a version of the list as a part number, because versions are persisted and never repeat."""
        self._shared.stored.conditions_version += 1
        self._distribute()
        return self._sent_version

    @property
    def _is_cluster_ready(self) -> bool:
        """Whether the cluster is serving and the location of every durable session is known."""
        shared = self._shared
        serves = shared.state is State.SERVING and shared.recovery is None
        return serves and shared.sessions.knows_all(shared.current_view.connection_points)

    def _advance(self) -> None:
        """Distribute list changes, start conditions and send the replies that are due."""
        self._distribute()
        if self._list.by_name and self._is_cluster_ready:
            self._start_unplaced()
        self._start_erasures.advance()
        if self._retirements.is_busy and self._is_cluster_ready:
            messages = self._retirements.advance(self._connection_points(), self._shared.now_ms)
            self._shared.out.extend(messages)
        if self._awaited:
            in_force = self._version_in_force()
            self._awaited = [one for one in self._awaited if one.version > in_force or not self._try_reply(one)]

    def _distribute(self) -> None:
        shared = self._shared
        if self._sent_version != shared.stored.conditions_version:
            self._sent_version = shared.stored.conditions_version
            shared.persist()
            for peer in shared.serving_connection_points():
                self._roster.send_definitions(peer)

    def _start_unplaced(self) -> None:
        """Start each condition that lacks a durable session. One that had state is first reset, as lost."""
        shared = self._shared
        started_ms, self._start_requested_ms = self._start_requested_ms, {}
        load: dict[Peer, int] = {}
        serving = [peer for peer in self._connection_points() if shared.records[peer].accepts_clients]
        for condition in list(self._list.by_name.values()):
            has_sessions = all(map(shared.sessions.stored_at, part_ids(condition)))
            if has_sessions or (condition.is_stopped and not condition.has_state):
                continue
            if condition.has_state or condition.parts:
                self._list.reported(ConditionReport(condition.name, condition.generation, "lost"))
                self._distribute()
            elif condition.restarted and any(
                shared.records[peer].conditions_version < condition.generation for peer in serving
            ):
                continue  # the ends of the former version's alarms must precede the new results
            elif (
                condition.generation in started_ms and shared.now_ms - started_ms[condition.generation] < START_AGAIN_MS
            ):
                # The last StartCondition may still take effect.
                self._start_requested_ms[condition.generation] = started_ms[condition.generation]
            elif load := load or self._sessions_by_home():
                peer = min(load, key=load.__getitem__)
                load[peer] += 1
                self._start_requested_ms[condition.generation] = shared.now_ms
                shared.out.append(Send(peer, StartCondition(condition.name)))

    def _sessions_by_home(self) -> dict[Peer, int]:
        """Return the number of durable sessions at each connection point that accepts new ones."""
        shared = self._shared
        records = ((peer, shared.records[peer]) for peer in self._connection_points())
        return {
            peer: shared.sessions.durable_count_at(peer.slot)
            for peer, record in records
            if record.accepts_clients and record.has_joined and not record.moving
        }

    def _connection_points(self) -> list[Peer]:
        view = self._shared.view
        return [] if view is None else [Peer(CONNECTION_POINT, slot) for slot in view.connection_points]

    def _version_in_force(self) -> int:
        return min((self._shared.records[peer].conditions_version for peer in self._connection_points()), default=0)

    def _try_reply(self, awaited: AwaitedChange) -> bool:
        """Reply to a change unless its condition is still starting, and return whether the request is finished."""
        record, request = self._shared.records.get(awaited.peer), awaited.request
        if record is None or record.incarnation != awaited.incarnation:
            return True
        current = self._list.by_name.get(request.definition.name)
        if request.action == "remove":
            answer = ConditionAnswer(request.number, awaited.removed)
        elif current is None or current.text != request.definition.text:
            answer = ConditionAnswer(request.number, [], "failed", "the condition was removed or replaced meanwhile")
        elif current.state == "starting":
            return False
        elif current.state == "running":
            warning = definition_warning(current.name, awaited.former_generation, current.generation, current.place)
            answer = ConditionAnswer(request.number, [current], warning=warning)
        else:
            answer = ConditionAnswer(request.number, [], "failed", f"the condition cannot run: {current.reason}")
        self._send(awaited.peer, answer)
        return True

    def _send(self, peer: Peer, answer: ConditionAnswer) -> None:
        if answer.number:
            self._shared.out.append(Send(peer, answer))
