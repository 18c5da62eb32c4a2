"""Dispatches operator requests. Each has a command and JSON arguments, and yields a JSON document or an error."""

from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from cluster.config.changes import PIPELINE_TABLES
from cluster.coordinator.change_log import log_change
from cluster.coordinator.conditions import ConditionKeeper
from cluster.coordinator.drains import Drains
from cluster.coordinator.health import HealthWatch
from cluster.coordinator.mutes import MuteKeeper
from cluster.coordinator.operations import Operations
from cluster.coordinator.queries import SESSION_COMMANDS, Queries
from cluster.coordinator.rebalancing import Rebalancing
from cluster.coordinator.referrals import ReferralDistribution
from cluster.coordinator.reloads import Reloads
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.service_loads import ServiceLoads
from cluster.coordinator.shared import SharedState
from cluster.coordinator.sinks import SinkReports
from cluster.coordinator.target import TargetError
from cluster.coordinator.users import UserDistribution
from cluster.errors import KittiwakeError, RefusedError
from cluster.messages import CONNECTION_POINT, MATCHER, Answer, OperatorRequest, Peer, Send
from cluster.messages.operators import BUSIEST_MAX
from cluster.metrics.aggregates import rate
from cluster.metrics.busiest import document as busiest_document
from cluster.metrics.busiest import ranked

FORWARDED = ("why", "clients", "subscriptions", "usage", "payloads", "trace", *SESSION_COMMANDS)
"""The commands that the connection points answer."""

Refusal = Literal["login", "expired", "client_id", "too_many", "unavailable"]
Count = Annotated[int, msgspec.Meta(ge=0)]
Autoscaler = Callable[[dict[str, Any]], dict[str, Any]]
"""The handler for operator requests to the autoscaler. Raises KittiwakeError."""


class OperatorRequests:
    """Dispatches each command to its component. Errors are returned in the reply, not raised."""

    def __init__(
        self,
        shared: SharedState,
        operations: Operations,
        scaling: ScaleRequests,
        queries: Queries,
        users: UserDistribution,
        conditions: ConditionKeeper,
        drains: Drains,
        sinks: SinkReports,
        reloads: Reloads,
        health: HealthWatch,
        rebalancing: Rebalancing,
    ) -> None:
        self._shared = shared
        self._operations = operations
        self._scaling = scaling
        self._queries = queries
        self._users = users
        self._conditions = conditions
        self._drains = drains
        self._sinks = sinks
        self._reloads = reloads
        self._health = health
        self._rebalancing = rebalancing
        self._mutes = MuteKeeper(shared)
        self.service_loads = ServiceLoads(shared)
        self.referrals = ReferralDistribution(shared)

    def answer(self, request: OperatorRequest, autoscaler: Autoscaler | None, cause: str | None = None) -> Answer:
        """Return the reply to a request, without waiting for any operation that it starts. See `Operation.cause`."""
        try:
            arguments = msgspec.json.decode(request.arguments or b"{}", type=dict[str, Any])
            match request.command:
                case "scale":
                    document: Any = self._scaling.scale(arguments, cause)
                    self._drains.resized(arguments)
                case "plan":
                    document = self._scaling.plan(arguments)
                case "abort":
                    document = self._scaling.abort()
                    self._drains.aborted()
                    log_change(self._shared, request.by, f"aborted operation {document['operation']}")
                case "drain":
                    document = self._drains.answer(arguments)
                case "rebalance":
                    document = self._rebalancing.answer(request.arguments)
                case "autoscaler":
                    if autoscaler is None:
                        raise TargetError(
                            "this cluster has no autoscaler: its configuration names no policy. "
                            "`kittiwake transitions` lists the changes that it has made by itself"
                        )
                    document = autoscaler(arguments)
                    if (action := arguments.get("action")) != "explain":
                        state = arguments["mode"] if action == "mode" else action
                        log_change(self._shared, request.by, f"set the autoscaler to {state!r}")
                case "busiest":
                    document = self._busiest(arguments)
                case "transitions":
                    operations = [self._operations.with_duration(one) for one in self._operations.history]
                    document = {"operations": msgspec.to_builtins(operations)}
                case "conditions":
                    document = self._conditions.answer(request.arguments, request.by)
                case "burst":
                    document = self.referrals.answer(request.arguments)
                case "sinks":
                    document = self._sinks.answer(arguments.get("report"))
                case "push":
                    self._sinks.record_push(arguments)
                    document, self._sinks.phones_to_delete = {"delete": self._sinks.phones_to_delete}, []
                case "delete_phones":
                    document = {}
                    self._sinks.phones_to_delete = msgspec.convert(arguments.get("ids"), list[str])
                case "retry_sink":
                    document = {}
                    self._sinks.retry(str(arguments.get("name")))
                case "mutes":
                    document = self._mutes.answer(request.arguments)
                case "pipeline":
                    self._health.pipeline.record(arguments)
                    document = {"reloaded_tables": self._reloads.changes.get(PIPELINE_TABLES)}
                case "receivers":
                    document = self._health.answer(arguments.get("uplink"))
                case "failed_logins":
                    document = {}
                    for code, count in msgspec.convert(arguments, dict[Refusal, Count]).items():
                        self._shared.ledger.counters[f"logins_{'wrong' if code == 'login' else code}"] += count
                case "service_load":
                    document = {}
                    self.service_loads.record(msgspec.convert(arguments, dict[str, float]))
                case "configuration":
                    document = self._reloads.answer(request.arguments)
                case "users":
                    document = self._users.answer(request.arguments)
                case _:
                    raise TargetError(f"unknown command {request.command!r}")
        except (KittiwakeError, msgspec.DecodeError) as error:
            return Answer(b"", str(error), error.code if isinstance(error, RefusedError) else "")
        return Answer(msgspec.json.encode(document), "")

    def pass_on(self, operator: Peer, request: OperatorRequest) -> None:
        """Forward a query to the connection points. The operator receives the result once they have replied."""
        shared, arguments = self._shared, request.arguments
        points = {peer: self._unreachable(peer) for peer in shared.records if peer.layer == CONNECTION_POINT}
        try:
            if request.command == "why":
                asked = self._queries.ask(operator, arguments, shared.sessions, self._unreachable, shared.now_ms)
            else:
                asked = self._queries.ask_all(operator, request, points, shared.now_ms)
            if request.command == "end_sink_sessions":
                self._mutes.prune(msgspec.json.decode(arguments, type=list[str]))
        except (TargetError, msgspec.DecodeError) as error:
            asked = [Send(operator, Answer(b"", str(error)))]
        shared.out += asked

    def _busiest(self, arguments: dict[str, Any]) -> dict[str, Any]:
        top = arguments.get("top", 20)
        if not isinstance(top, int) or not 1 <= top <= BUSIEST_MAX:
            raise TargetError(f"top is {top!r}; expected 1 to {BUSIEST_MAX}")
        reported: dict[int, tuple[list[tuple[int, int]], float]] = {}
        hits_per_s = 0.0
        missing = []
        for peer, record in sorted(self._shared.records.items()):
            if peer.layer != MATCHER:
                continue
            hits = None if record.measured is None else rate((record.measured_before, record.measured), "hits")
            if record.measured is None or hits is None:
                missing.append(str(peer))
                continue
            hits_per_s += hits
            reported[peer.slot] = (record.measured.busiest, hits)
        view = self._shared.view
        copies = [] if view is None else view.serving_matchers
        return busiest_document(ranked(reported, copies), hits_per_s, self._shared.sessions.names(), top, missing)

    def _unreachable(self, peer: Peer) -> str | None:
        """Return the reason why a connection point cannot be queried, or None."""
        record = self._shared.records.get(peer)
        if record is None:
            return "unknown"
        if not record.has_joined:
            return "starting"
        return "lost" if self._shared.lost(record) else None
