"""Operator requests to the coordinator, and the queries that it sends to connection points to answer them."""

from typing import Annotated, Literal

import msgspec

from cluster.messages.base import Message
from cluster.messages.instructions import Log

BUSIEST_MAX = 50
"""The most subscriptions that a `busiest` request can ask for."""


class StatusRequest(Message, frozen=True, array_like=True, tag=28, gc=False):
    """Operator to coordinator: request the cluster's status."""


class Status(Message, frozen=True, array_like=True, tag=29, gc=False):
    """Coordinator to operator: the cluster's status as JSON."""

    document: bytes


class OperatorRequest(Message, frozen=True, array_like=True, tag=64, gc=False):
    """Operator to coordinator: a command with JSON arguments."""

    command: str
    """One of scale, plan, abort, transitions, busiest, autoscaler, users, why and clients."""
    arguments: bytes
    by: str = ""
    """Who makes the request, for the log of changes."""


class Answer(Message, frozen=True, array_like=True, tag=65, gc=False):
    """Coordinator to operator: the JSON result of a command, or an error message."""

    document: bytes
    error: str
    code: str = ""
    """The code of the error, if it is a RefusedError."""


class Explain(Message, frozen=True, array_like=True, tag=90, gc=False):
    """Coordinator to connection point: report on a subscription and, optionally, on the fate of one publication."""

    question: int
    """The query id, echoed in the reply."""
    client: int  # the subscriber's client key (`ids.py`)
    number: int  # the client's number for the subscription
    publisher: str
    """With `sequence`, identifies the publication. Empty if the query is only about the subscription."""
    sequence: int


class ListClients(Message, frozen=True, array_like=True, tag=120, gc=False):
    """Coordinator to connection point: list the first `top` clients whose id starts with `prefix`."""

    question: int
    """The query id, echoed in the reply."""
    prefix: str
    order: str
    """The sort order: waiting, dropped, rate or name."""
    top: int
    search: str = ""
    """Text that the client's id or address must contain, in upper or lower case."""
    connected: bool | None = None  # None lists both connected clients and offline sessions


class DescribeSubscriptions(Message, frozen=True, array_like=True, tag=231, gc=False):
    """Coordinator to connection point: report the client and the filter of those of these ids that are open there."""

    question: int
    """The query id, echoed in the reply."""
    subscriptions: list[int]


class ListUsage(Message, frozen=True, array_like=True, tag=127, gc=False):
    """Coordinator to connection point: report each user's resource usage. `question` is the query id."""

    question: int


class ListUnreadPayloads(Message, frozen=True, array_like=True, tag=126, gc=False):
    """Coordinator to connection point: report the payloads that yielded no attributes. `question` is the query id."""

    question: int


class ChangeSessions(Message, frozen=True, array_like=True, tag=200, gc=False):
    """Coordinator to connection point: carry out an operator's request for the durable sessions that it stores."""

    question: int
    """The query id, echoed in the reply."""
    command: str
    """`resend`, `sink_marks`, `sink_barrier`, `end_sink_sessions` or `end_clients`."""
    arguments: bytes
    """The request's JSON arguments, which the coordinator has validated."""
    by: str = ""  # as in the OperatorRequest


class EndClients(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `end_clients`; see `Admin.disconnect` and `Admin.delete_sessions`."""

    action: Literal["disconnect", "delete", "preview"]
    client_id: Annotated[str, msgspec.Meta(min_length=1, max_length=1_000)]
    is_prefix: bool = False
    offline: bool = False
    """Whether the prefix selects only sessions without a connection."""
    after: str = ""
    """The prefix selects only ids above this one, so that a client that returns is not deleted again and again."""
    only: tuple[str, ...] = ()
    """If not empty, this batch examines these ids, instead of the next ones with the prefix."""


class ClientsEnded(Message, frozen=True, array_like=True, tag=201, gc=False):
    """Connection point to coordinator, for its log: a request for one client has succeeded, so the next is new."""

    by: str
    request: EndClients


def logged_change(by: str, change: str) -> Log:
    """Return the line that records a change and its author."""
    return Log(f"change by {by[:300] or 'unknown'!r}: {change}", is_routine=True, is_change=True)


class TraceClient(Message, frozen=True, array_like=True, tag=230, gc=False):
    """Coordinator to connection point: start or renew the trace of a client, and report its new entries."""

    question: int
    """The query id, echoed in the reply."""
    trace: str
    """The id that the operator's command has chosen for the trace."""
    client_id: str


class Explained(Message, frozen=True, array_like=True, tag=91, gc=False):
    """Connection point to coordinator: the JSON reply to an operator's query, such as `why` or `clients`."""

    question: int
    document: bytes


OperatorMessage = (
    StatusRequest
    | Status
    | OperatorRequest
    | Answer
    | Explain
    | ListClients
    | DescribeSubscriptions
    | ListUnreadPayloads
    | ListUsage
    | ChangeSessions
    | ClientsEnded
    | TraceClient
    | Explained
)
