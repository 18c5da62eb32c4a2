"""The keys of the JSON documents that operators receive: the status, scaling operations, and replies to queries.

At run time the documents are plain dicts. Scripts rely on their keys, so a released key keeps its name and meaning.
"""

from typing import Any, Literal, NotRequired, TypedDict

Document = dict[str, Any]
"""A JSON object whose keys are not declared."""


class StepStatus(TypedDict):
    """The JSON form of `Step` in `cluster/coordinator/stored_state.py`."""

    epoch: int
    groups: int
    entries: int
    bytes: int
    phases_ms: dict[str, int]
    outcome: str


class OperationStatus(TypedDict):
    """The JSON form of `Operation` in `cluster/coordinator/stored_state.py`."""

    number: int
    wanted: dict[str, list[int]]
    strategy: str
    groups_minimum: int
    started_ms: int
    state: str
    reason: str | None
    groups_moved: int
    entries: int
    bytes: int
    duration_ms: int
    steps: list[StepStatus]
    former: dict[str, list[int]]
    copies: int
    former_copies: int
    placement: str | None
    cause: str | None


class MemberStatus(TypedDict):
    """One slice. The keys from `host` on appear once it has joined, and the last two once it has reported."""

    layer: str
    slot: int
    state: str
    partition: NotRequired[int | None]
    """The matcher's partition. Other slices lack this key."""
    worker: NotRequired[int]
    """The slot of the connection point of its worker. Other slices lack this key."""
    host: NotRequired[str]
    pid: NotRequired[int]
    shared_process: NotRequired[str | None]
    """The name of the slice's process, if that process also hosts other slices."""
    incarnation: NotRequired[int]
    address: NotRequired[str]
    client_address: NotRequired[str | None]
    mqtt_address: NotRequired[str | None]
    shared_client_address: NotRequired[str]
    """The address that this connection point shares with the others of its machine, and that outlasts it."""
    shared_mqtt_address: NotRequired[str | None]
    metrics_address: NotRequired[str | None]
    heard_ms_ago: NotRequired[int]
    counters: NotRequired[dict[str, int]]
    measures: NotRequired[Document]
    totals: NotRequired[Document]


class MachineStatus(TypedDict):
    address: str
    node: str
    state: str
    cpus: float
    coordinator: bool
    heard_ms_ago: int
    slices: list[str]
    spares: int
    spares_wanted: int
    unreachable: NotRequired[list[str]]
    """What an excluded machine could not reach: the addresses of machines, `store` or `object_storage`."""


class RecoveryStatus(TypedDict):
    phase: str
    replaced: list[str]
    waiting: list[str]
    troubles: dict[str, str]  # why each failed start has failed, by slice
    for_ms: int
    stalled_ms: int  # the part of `for_ms` in which the replacements made no progress


class MatcherGrid(TypedDict):
    partitions: int
    copies: int


class GroupStatus(TypedDict):
    """A worker group."""

    name: str
    user: str
    filter: str
    per: str
    durable: bool
    partitions: int
    backlog: int  # the unacknowledged notifications
    backlog_age_s: int  # since the oldest of them was published
    members: list[Document]  # each has `client_id` and its `partitions`


class ClusterStatus(TypedDict):
    """The result of `Admin.status`."""

    name: str
    id: str
    state: str
    epoch: int | None
    workers: int
    follows_load: NotRequired[bool]
    """Present while the cluster adds and removes processes by itself, without an autoscaler."""
    matcher_grid: MatcherGrid | None
    lost: int  # the number of unreachable slices
    sessions: int
    durable_sessions: int
    recovery: RecoveryStatus | None
    recovered: int  # the number of completed recoveries; `recoveries` describes the latest
    recoveries: list[Document]
    operation: OperationStatus | None
    metrics_address: str | None
    measures: Document
    load: NotRequired[Document]
    members: list[MemberStatus]
    machines: list[MachineStatus]
    coordinator: NotRequired[Document]
    users: NotRequired[Document]
    missing_users: NotRequired[dict[str, str]]
    """When the data of each user who is missing from the users file are deleted, in ISO 8601."""
    drains: NotRequired[list[Document]]
    sinks: NotRequired[dict[str, Document]]
    groups: NotRequired[list[GroupStatus]]
    pipeline: NotRequired[Document]
    service_loads: NotRequired[dict[str, float]]
    """The share of one core that each process uses which does not scale."""
    health: NotRequired[list[Document]]
    """The faults; see `cluster/health/verdict.py`."""
    warnings: NotRequired[list[Document]]
    """The limits that are nearly or fully used, and whatever else will need an operator."""
    unusable_files: NotRequired[list[str]]
    """The errors of the files on the coordinator's machine that a replacement could not use."""
    environment: NotRequired[dict[str, Any]]


class QueryResult(TypedDict):
    """The merged replies of all connection points to a query. The methods of `Admin` describe the keys."""

    missing: list[str]
    """The connection points that could not be asked."""


class ClientList(QueryResult):
    total: int
    behind: int
    holding: int  # the clients that make publishers wait
    clients: list[Document]


class UsageList(QueryResult):
    users: dict[str, Document]


class TraceEntries(QueryResult):
    entries: list[Document]
    omitted: int
    refused: str


class PayloadProblems(QueryResult):
    unread: int
    skipped_values: int
    samples: list[Document]
    incomplete: list[Document]


class EndedSessions(QueryResult):
    ended: dict[str, int]
    busy: int


class DeletedSessions(TypedDict):
    sessions: int
    unread: int  # their unread notifications
    examples: list[str]  # the first client ids
    client_ids: NotRequired[list[str]]  # only in a preview: all of them, sorted
    connected: NotRequired[int]  # only in a preview
    internal: int  # the sessions with the prefix that are kept


class SubscriptionFacts(TypedDict):
    id: int
    number: int
    policy: str | None
    wakes: bool  # whether it counts as interest in sources
    asked_us: int | None  # when the client set its present filter, if that is known
    change: int  # the number of its latest change
    confirmed: bool  # whether the matchers have confirmed that change
    filter: NotRequired[str]  # with its rule; see `FilterTexts`
    written: NotRequired[str]
    normal_form: str
    """The encoded filter without the user's permission, in Base64."""
    permission: str | None
    """What the user may receive, or None if that is everything."""
    dropped_lately: dict[str, int]
    rule: NotRequired[str]
    context: NotRequired[Document]
    context_us: NotRequired[int]  # when the client last changed its `$name` values


class NotificationFacts(TypedDict):
    state: Literal["waiting", "sent", "consumed", "dropped", "folded"]
    taken_us: int  # when the cluster accepted the publication
    numbers: list[int]
    """The client's subscriptions that the publication matched."""
    position: NotRequired[int]
    """The notification's position in a durable session's queue."""
    reason: NotRequired[str]
    """The overflow policy that dropped the notification."""
    skipped: NotRequired[str]
    """Why the subscription's rule skipped the publication."""
    detail: NotRequired[str]
    """What the subscription's rule did with the publication."""


class SubscriberFacts(TypedDict):
    client_id: str
    client: int  # the session's key
    connected: bool
    reads: bool  # whether it is connected, and its write buffer is not full
    credit: bool  # whether flow control allows another notification
    queued: int
    sent: int
    consumed: int
    held_runs: int  # the batches whose publishers wait for this client's queue
    moved: bool
    subscriptions: int
    subscription: SubscriptionFacts | None
    notification: NotificationFacts | None


class PublisherFacts(TypedDict, total=False):
    published: int | None  # the last sequence number received, or None if there is none
    acknowledged: int  # the last sequence number acknowledged
    taken_us: int
    rejected: str  # why the publication was rejected


class WhyFacts(TypedDict, total=False):
    """What the connection points know about a subscription and a publication. A client that is not found is omitted."""

    subscriber: SubscriberFacts
    publisher: PublisherFacts


class PermissionStatus(TypedDict):
    receives: str
    holds: bool


class DeliveryStatus(TypedDict):
    code: str
    """One of the codes that `cluster/language/why.py` lists."""
    detail: str


class WhyAnswer(WhyFacts):
    """The result of `Admin.why`, which describes the keys, and of `kittiwake why`."""

    matches: bool | None
    filter: str | None
    explanation: Document | None
    permission: NotRequired[PermissionStatus | None]
    delivery: DeliveryStatus | None
    rule: NotRequired[str]
    """The subscription's rule. Present only if `kittiwake why` was given subscription text that has a rule."""
