"""Forwards operator queries such as `why`, `clients` and `trace` to connection points, and merges replies.

`why` goes to the subscriber's and the publisher's connection points; the other queries go to all. If a connection point
fails or does not reply within ANSWER_MS, the operator receives an error that names it.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Literal

import msgspec

from cluster.coordinator.sessions import SessionRegistry
from cluster.coordinator.target import TargetError
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import (
    CONNECTION_POINT,
    Answer,
    ChangeSessions,
    DescribeSubscriptions,
    Explain,
    Explained,
    Instruction,
    ListClients,
    ListUnreadPayloads,
    ListUsage,
    Message,
    OperatorRequest,
    Peer,
    Send,
    TraceClient,
    slot_of,
)
from cluster.messages.documents import ClientList, Document, EndedSessions, PayloadProblems, TraceEntries, UsageList
from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.messages.operators import EndClients
from cluster.users.names import service_of
from cluster.users.usage import Usage
from cluster.wire.dead_letters import ResentLetter
from cluster.wire.sink_queues import MarksRequest

ANSWER_MS = 2_000
"""The timeout for a connection point's reply; shorter than the timeout of the operator's command."""
OPEN_MAX = 64
CLIENTS_MAX = 1000
SESSION_COMMANDS: dict[str, type] = {
    "resend": list[ResentLetter],
    "end_sink_sessions": set[str],
    "sink_marks": MarksRequest,
    "sink_barrier": str,
    "end_clients": EndClients,
}
"""The commands for durable sessions, each with the type of its arguments."""
_DELETED_BY = {
    "condition": "belongs to a condition; `kittiwake condition remove` deletes it",
    "sink": "belongs to a sink; remove the sink from the configuration, and run `kittiwake sink prune`",
    "group": "is a partition of a worker group, and is deleted only with its group",
    "cluster": "belongs to the cluster itself",
}
"""Why an operator cannot delete each kind of internal session. A retired link's session can be, by its full id."""


class Why(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `why`: a subscription (by id, or by client id and number) and optionally a publication."""

    subscription: int | None = None
    client_id: str = ""
    number: int = 0
    publisher: str = ""
    sequence: int = 0


class ClientsRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `clients`; see `Admin.clients`."""

    prefix: Annotated[str, msgspec.Meta(max_length=1_000)] = ""
    order: Literal["waiting", "dropped", "rate", "name"] = "waiting"
    top: Annotated[int, msgspec.Meta(ge=1, le=CLIENTS_MAX)] = 100
    search: Annotated[str, msgspec.Meta(max_length=1_000)] = ""
    connected: bool | None = None


class SubscriptionsRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `subscriptions`: the ids of those to describe."""

    subscriptions: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]], msgspec.Meta(max_length=CLIENTS_MAX)
    ]


class TraceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `trace`; see `Admin.trace`."""

    trace: Annotated[str, msgspec.Meta(max_length=64)]
    client_id: Annotated[str, msgspec.Meta(min_length=1, max_length=1_000)]


@dataclass(slots=True)
class OperatorQuery:
    """An operator query that is waiting for replies from connection points."""

    operator: Peer
    waits: set[Peer]  # the connection points that have yet to reply
    deadline_ms: int
    join: Callable[[list[Document]], Mapping[str, object]]  # merges their replies
    answers: list[Document] = field(default_factory=list)


class Queries:
    """Tracks up to OPEN_MAX queries. `points` maps each connection point to why it is unreachable, or to None."""

    def __init__(self) -> None:
        self._pending: dict[int, OperatorQuery] = {}
        self._last_id = 0

    def ask(
        self,
        operator: Peer,
        arguments: bytes,
        sessions: SessionRegistry,
        unreachable: Callable[[Peer], str | None],
        now_ms: int,
    ) -> list[Instruction]:
        """Start a `why` query, or reply with an empty document if the subscriber is unknown.

        Args:
            unreachable: Returns the reason why a connection point is unreachable, or None.

        Raises:
            TargetError: The query is invalid or cannot be sent.
            msgspec.DecodeError: The arguments are malformed.
        """
        why = msgspec.json.decode(arguments, type=Why)
        if not 0 <= why.number < 1 << SUBSCRIPTION_BITS:
            raise TargetError(f"the subscription number is {why.number}; expected 0 to {SUBSCRIPTION_MASK}")
        if not 0 <= why.sequence < 1 << 64:
            raise TargetError(f"the sequence is {why.sequence}; expected 0 to 2**64 - 1")
        self._check_limit()
        if why.subscription is None:
            clients, number = sessions.find_parts(why.client_id), why.number
        else:
            clients, number = [why.subscription >> SUBSCRIPTION_BITS], why.subscription & SUBSCRIPTION_MASK
            if unreachable(Peer(CONNECTION_POINT, slot_of(clients[0]))) == "unknown":
                clients = []
        if not clients:
            return [Send(operator, Answer(b"{}", ""))]
        # Map each connection point to ask, the publisher's and the subscriber's, to the subscriber's client key.
        holders = {Peer(CONNECTION_POINT, slot_of(one)): clients[0] for one in sessions.find_parts(why.publisher)}
        holders |= {Peer(CONNECTION_POINT, slot_of(one)): one for one in clients}
        for peer in sorted(holders):
            trouble = unreachable(peer)
            if trouble is not None:
                raise TargetError(f"{peer}, which knows the answer, cannot be asked: it is {trouble}")
        self._last_id += 1
        self._pending[self._last_id] = OperatorQuery(operator, set(holders), now_ms + ANSWER_MS, _joined_facts)
        return [
            Send(peer, Explain(self._last_id, client, number, why.publisher, why.sequence))
            for peer, client in sorted(holders.items())
        ]

    def ask_all(
        self, operator: Peer, request: OperatorRequest, points: Mapping[Peer, str | None], now_ms: int
    ) -> list[Instruction]:
        """Start any other query than `why`. Raises the same errors as `ask`."""
        query, joined = _query_for(request, self._last_id + 1)
        self._check_limit()
        asked = {peer for peer, trouble in points.items() if trouble is None}
        join = partial(joined, [str(peer) for peer in sorted(points.keys() - asked)])
        if not asked:
            return [Send(operator, Answer(msgspec.json.encode(join([])), ""))]
        self._last_id += 1
        self._pending[self._last_id] = OperatorQuery(operator, asked, now_ms + ANSWER_MS, join)
        return [Send(peer, query) for peer in sorted(asked)]

    def _check_limit(self) -> None:
        if len(self._pending) >= OPEN_MAX:
            raise TargetError(
                f"{OPEN_MAX} questions wait for their answers already; try again in {ANSWER_MS // 1000} s"
            )

    def answered(self, peer: Peer, message: Explained) -> list[Instruction]:
        """Collect a connection point's reply, and respond to the operator after the last. Ignore late replies."""
        query = self._pending.get(message.question)
        if query is None or peer not in query.waits:
            return []
        query.waits.discard(peer)
        query.answers.append(msgspec.json.decode(message.document, type=Document))
        if query.waits:
            return []
        del self._pending[message.question]
        return [Send(query.operator, Answer(msgspec.json.encode(query.join(query.answers)), ""))]

    def tick(self, now_ms: int) -> list[Instruction]:
        """Fail the queries that have timed out."""
        late = [number for number, query in self._pending.items() if now_ms > query.deadline_ms]
        return [self._fail(number, f"no answer within {ANSWER_MS} ms from") for number in late]

    def deadline_ms(self) -> Deadline:
        return min((one.deadline_ms + 1 for one in self._pending.values()), default=NO_DEADLINE)

    def lost(self, peer: Peer) -> list[Instruction]:
        """Fail the queries that are waiting for a lost connection point."""
        affected = [number for number, query in self._pending.items() if peer in query.waits]
        return [self._fail(number, "lost while it was asked:") for number in affected]

    def _fail(self, number: int, reason: str) -> Instruction:
        query = self._pending.pop(number)
        return Send(query.operator, Answer(b"", f"{reason} {', '.join(map(str, sorted(query.waits)))}"))


def _query_for(asked: OperatorRequest, number: int) -> tuple[Message, Callable[..., Mapping[str, object]]]:
    """Return the message for the connection points, and the function that merges their replies."""
    command, arguments = asked.command, asked.arguments
    if command == "usage":
        return ListUsage(number), _joined_usage
    if command == "payloads":
        return ListUnreadPayloads(number), _joined_payloads
    if command == "subscriptions":
        subscriptions = msgspec.json.decode(arguments, type=SubscriptionsRequest).subscriptions
        return DescribeSubscriptions(number, subscriptions), _joined_subscriptions
    if command == "trace":
        trace = msgspec.json.decode(arguments, type=TraceRequest)
        return TraceClient(number, trace.trace, trace.client_id), _joined_traces
    if command == "clients":
        request = msgspec.json.decode(arguments or b"{}", type=ClientsRequest)
        query = ListClients(number, request.prefix, request.order, request.top, request.search, request.connected)
        return query, partial(_joined_clients, request)
    decoded: object = msgspec.json.decode(arguments, type=SESSION_COMMANDS[command])
    if isinstance(decoded, EndClients):
        _check_not_internal(decoded)
        return ChangeSessions(number, command, arguments, asked.by), _joined_batches
    joins = {"resend": _joined_outcomes, "sink_marks": _joined_marks, "sink_barrier": _joined_barriers}
    return ChangeSessions(number, command, arguments), joins.get(command, _joined_ends)


def _check_not_internal(request: EndClients) -> None:
    service = "" if request.is_prefix else service_of(request.client_id)
    if service == "condition" or (request.action != "disconnect" and service in _DELETED_BY):
        raise TargetError(f"{request.client_id!r} {_DELETED_BY[service]}")


def _joined_batches(missing: list[str], answers: list[Document]) -> Document:
    internal = sum(one["internal"] for one in answers)
    connected = [client_id for one in answers for client_id in one.get("connected", ())]
    last = min((one["last"] for one in answers if one["last"] is not None), default=None)
    return {**_joined_ends(missing, answers), "internal": internal, "connected": connected, "last": last}


def _joined_subscriptions(missing: list[str], answers: list[Document]) -> Document:
    return {"subscriptions": [row for answer in answers for row in answer["subscriptions"]], "missing": missing}


def _joined_facts(answers: list[Document]) -> Document:
    # Of a divided condition's parts, the one that has a record of the publication comes last.
    answers = sorted(answers, key=lambda answer: bool(answer.get("subscriber", {}).get("notification")))
    return {name: facts for answer in answers for name, facts in answer.items()}


def _joined_traces(missing: list[str], answers: list[Document]) -> TraceEntries:
    entries = sorted((one for answer in answers for one in answer["entries"]), key=lambda one: one["time_us"])
    refused = max((answer["refused"] for answer in answers), default="")
    return {
        "entries": entries,
        "omitted": sum(one["omitted"] for one in answers),
        "refused": refused,
        "missing": missing,
    }


def _joined_outcomes(missing: list[str], answers: list[Document]) -> Document:
    return dict(sum(map(Counter, answers), Counter()))


def _joined_marks(missing: list[str], answers: list[Document]) -> Document:
    return max(answers, key=len, default={})  # only the queue's connection point has any


def _joined_barriers(missing: list[str], answers: list[Document]) -> Document:
    if missing or not answers or not all(one["has_passed"] for one in answers):
        return {}
    return {"recovery_epoch": max(one["recovery_epoch"] for one in answers)}


def _joined_ends(missing: list[str], answers: list[Document]) -> EndedSessions:
    ended = {client_id: count for answer in answers for client_id, count in answer["ended"].items()}
    return {"ended": ended, "busy": sum(answer["busy"] for answer in answers), "missing": missing}


def _joined_usage(missing: list[str], answers: list[Document]) -> UsageList:
    users: dict[str, Usage] = {}
    for answer in answers:
        for name, usage in msgspec.convert(answer, dict[str, Usage]).items():
            users.setdefault(name, Usage()).add(usage)
    return {"users": msgspec.to_builtins(users, order="deterministic"), "missing": missing}


def _joined_payloads(missing: list[str], answers: list[Document]) -> PayloadProblems:
    samples = sorted((one for answer in answers for one in answer["samples"]), key=lambda one: one["topic"])
    unread, skipped = (sum(answer[name] for answer in answers) for name in ("unread", "skipped_values"))
    incomplete = sorted((one for answer in answers for one in answer["incomplete"]), key=lambda one: one["topic"])
    return {
        "unread": unread,
        "skipped_values": skipped,
        "samples": samples,
        "incomplete": incomplete,
        "missing": missing,
    }


def _joined_clients(request: ClientsRequest, missing: list[str], answers: list[Document]) -> ClientList:
    rows = [row for answer in answers for row in answer["clients"]]
    rows.sort(key=lambda row: (0 if request.order == "name" else -row[request.order], row["client_id"]))
    total, behind, holding = (sum(answer[name] for answer in answers) for name in ("total", "behind", "holding"))
    return {"total": total, "behind": behind, "holding": holding, "clients": rows[: request.top], "missing": missing}
