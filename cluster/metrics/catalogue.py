"""The list of all exported metrics, used by the exporter, the dashboards, the alerts and the manual.

A per-slice metric has the labels `layer` and `slot`, and at most one more, whose values are listed here. The
coordinator exports the cluster-wide metrics, where `layer` names the layer being described. No label value comes from a
client, so the number of series is bounded by the number of slices.

Names end with the unit, and counters with `_total`. Histograms are recorded in microseconds and exported in seconds.

These equations hold exactly at all times. At each connection point:

    accepted = matched + unmatched + rejected + repeated + abandoned + in flight

At each exit point (duplicates are counted separately as `repeated`, and are not released):

    released = matched + unmatched + rejected
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR, EXIT_POINT, MATCHER
from cluster.rules import skips

PREFIX = "kittiwake_"


class Kind(Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


DELAY_BUCKETS_MS = (
    *(0.5, 1.0, 2.0, 3.0, 5.0, 7.5, 10.0, 15.0, 20.0, 30.0, 50.0, 75.0, 100.0, 150.0, 200.0, 300.0, 500.0, 750.0),
    *(1000.0, 1500.0, 2000.0, 3000.0, 5000.0, 7500.0, 10000.0, 20000.0, 30000.0, 60000.0),
)
"""Upper bounds of the latency histogram buckets. The autoscaler uses the same bounds."""
MATCH_BUCKETS_US = (1, 2, 3, 5, 7, 10, 20, 30, 50, 70, 100, 200, 300, 500, 700, 1_000, 2_000, 5_000, 10_000, 100_000)
PHASE_BUCKETS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000)


@dataclass(frozen=True)
class Metric:
    name: str
    """The full name as used in queries, without a histogram's _bucket, _sum and _count suffixes."""
    kind: Kind
    help: str
    layers: tuple[str, ...]
    """The layers whose processes export the metric; `COORDINATOR` for a cluster-wide metric."""
    labels: tuple[str, ...]
    unit: str
    values: Mapping[str, str]
    """Maps each value of the metric's last label to the key under which processes report it.

    These are the keys of `gauges()`.

    If the metric has no label after `slot`, the only entry is under "". The autoscaler supplies its own label values.
    """
    buckets: tuple[int, ...] = ()
    """A histogram's upper bounds in microseconds, without the infinite one."""


_UNITS = ("seconds", "bytes")
SLICE_LABELS = ("layer", "slot")
_ALL = (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT)


def _metric(
    kind: Kind,
    name: str,
    layers: str | tuple[str, ...],
    text: str,
    keys: str | Mapping[str, str],
    label: str | None,
    labels: tuple[str, ...] | None,
    buckets: tuple[int, ...] = (),
) -> Metric:
    """Define a metric. `keys` becomes `Metric.values`. `label` follows SLICE_LABELS, whereas `labels` replaces them."""
    layers = (layers,) if isinstance(layers, str) else layers
    if labels is None:
        labels = SLICE_LABELS if label is None else (*SLICE_LABELS, label)
    values = {"": keys} if isinstance(keys, str) else keys
    stem = name.removesuffix("_total")
    unit = next((unit for unit in _UNITS if stem.endswith(f"_{unit}")), "")
    return Metric(PREFIX + name, kind, text, layers, labels, unit, values, buckets)


def _counter(
    name: str,
    layers: str | tuple[str, ...],
    text: str,
    keys: str | Mapping[str, str] = "",
    label: str | None = None,
    labels: tuple[str, ...] | None = None,
) -> Metric:
    return _metric(Kind.COUNTER, f"{name}_total", layers, text, keys or name, label, labels)


def _gauge(
    name: str,
    layers: str | tuple[str, ...],
    text: str,
    keys: str | Mapping[str, str] = "",
    label: str | None = None,
    labels: tuple[str, ...] | None = None,
) -> Metric:
    return _metric(Kind.GAUGE, name, layers, text, keys or name, label, labels)


def _histogram(
    name: str,
    layers: str | tuple[str, ...],
    text: str,
    buckets_us: tuple[int, ...],
    label: str | None = None,
    labels: tuple[str, ...] | None = None,
    values: Mapping[str, str] | str = "",
) -> Metric:
    return _metric(Kind.HISTOGRAM, f"{name}_seconds", layers, text, values or name, label, labels, buckets_us)


def _us(milliseconds: tuple[float, ...]) -> tuple[int, ...]:
    return tuple(round(1000 * bound) for bound in milliseconds)


def _of_layers(key: str) -> dict[str, str]:
    return {layer: f"{key}_{layer}" for layer in _ALL}


TO_LAYERS = {layer: f"backlog_{layer}" for layer in (*_ALL, COORDINATOR)}

PUBLICATIONS = (
    _counter("publications_accepted", CONNECTION_POINT, "Publications accepted from clients.", "accepted"),
    _counter(
        "publications_matched",
        CONNECTION_POINT,
        "Accepted publications that matched at least one subscription, counted when they are acknowledged.",
        "outcome_matched",
    ),
    _counter(
        "publications_unmatched",
        CONNECTION_POINT,
        "Accepted publications that matched no subscription.",
        "outcome_unmatched",
    ),
    _counter(
        "publications_rejected",
        CONNECTION_POINT,
        "Accepted publications that were malformed. Their publishers received the reason.",
        "outcome_rejected",
    ),
    _counter(
        "payloads_unread",
        CONNECTION_POINT,
        "MQTT payloads that yielded no attributes. The console's Payloads screen shows samples.",
        "payloads_unread",
    ),
    _counter(
        "payload_values_skipped",
        CONNECTION_POINT,
        "Values in MQTT payloads that did not become attributes, because they were broken, beyond a limit or "
        "an unusable position.",
        "payload_values_skipped",
    ),
    _counter(
        "publications_repeated",
        CONNECTION_POINT,
        "Accepted publications that were duplicates, retransmitted by a publisher after it reconnected.",
        "outcome_repeated",
    ),
    _counter(
        "publications_abandoned",
        CONNECTION_POINT,
        "Accepted publications with an unknown outcome, because a slice failed after their publisher disconnected.",
        "abandoned",
    ),
    _gauge(
        "publications_in_flight", CONNECTION_POINT, "Accepted publications whose outcome is not known yet.", "in_flight"
    ),
    _gauge(
        "publications_in_flight_bytes",
        CONNECTION_POINT,
        "Payload bytes of the unacknowledged publications of connected clients.",
        "unacknowledged_bytes",
    ),
    _gauge(
        "uploads_reserved_bytes",
        CONNECTION_POINT,
        "Bytes of `flow.publish_pool_bytes` that are reserved for large packets that are being read.",
        "reserved_bytes",
    ),
    _gauge("uploads_waiting", CONNECTION_POINT, "Large packets that wait for space in that pool.", "waiting_uploads"),
    _counter(
        "publications_sent_again",
        CONNECTION_POINT,
        "Publications retransmitted inside the cluster after a slice failed.",
        "sent_again",
    ),
    _counter(
        "publications_routed",
        ACCESS_POINT,
        "Publications that an access point has sent to the matchers.",
        "publications",
    ),
    _counter(
        "publications_searched",
        MATCHER,
        "Publications that a matcher has matched against its index. Each goes to one copy of every partition.",
        "publications",
    ),
    _counter(
        "publications_released",
        EXIT_POINT,
        "Publications released in order by an exit point, by outcome. `repeated` counts duplicates.",
        {"matched": "matched", "unmatched": "unmatched", "rejected": "rejected", "repeated": "duplicates"},
        label="outcome",
    ),
    _counter(
        "batches",
        (ACCESS_POINT, MATCHER),
        "Batches of publications that an access point has sent or a matcher has processed.",
    ),
    _counter("hits", MATCHER, "Matches found, one for each pair of publication and subscription."),
)

DELIVERY = (
    _counter(
        "notifications",
        EXIT_POINT,
        "Notifications sent to connection points, one for each pair of publication and client.",
    ),
    _counter("delivered", CONNECTION_POINT, "Notifications written to clients.", "notifications"),
    _counter(
        "dropped",
        CONNECTION_POINT,
        "Notifications dropped by the queue policy of a slow client, or because a durable session exceeded its quota.",
        {
            "drop_oldest": "dropped_oldest",
            "drop_newest": "dropped_newest",
            "latest_per_key": "dropped_latest_per_key",
            "quota": "dropped_quota",
        },
        label="reason",
    ),
    _counter(
        "unread_deleted",
        CONNECTION_POINT,
        "Unread notifications that were deleted: their durable session has `expired`, was `deleted` by an "
        "operator or with its group, was `removed` with its sink, condition or user, or was `ended` by its client; or "
        "the client has `unsubscribed`, or has `disconnected` without a durable session.",
        {
            cause: f"unread_{cause}"
            for cause in ("expired", "deleted", "removed", "ended", "unsubscribed", "disconnected")
        },
        label="cause",
    ),
    _counter(
        "repeats_dropped", CONNECTION_POINT, "Duplicate notifications discarded after a slice failed.", "duplicates"
    ),
    _counter("redelivered", CONNECTION_POINT, "Notifications of durable sessions delivered more than once."),
    _counter(
        "dead_letters",
        CONNECTION_POINT,
        "Notifications moved to the dead-letter file, because they were rejected or reached the delivery limit.",
    ),
    _counter("dead_letters_resent", CONNECTION_POINT, "Dead letters that an operator has queued again."),
    _gauge(
        "notifications_queued",
        CONNECTION_POINT,
        "Notifications queued in memory or on disk until their client has credit.",
        {"memory": "queued", "durable": "durable_queued"},
        label="where",
    ),
    _gauge(
        "runs_held",
        CONNECTION_POINT,
        "Runs (consecutive publications of one publisher) whose acknowledgement is blocked by a full subscriber queue.",
        "held_runs",
    ),
    _gauge(
        "disk_full",
        (CONNECTION_POINT, EXIT_POINT, COORDINATOR),
        "1 while a write to the data directory waits for disk space, else 0.",
    ),
    _gauge("disk_hung", (CONNECTION_POINT, EXIT_POINT, COORDINATOR), "1 while a write has taken over 30 s, else 0."),
    _gauge(
        "store_unavailable",
        (CONNECTION_POINT, EXIT_POINT, COORDINATOR),
        "1 while a process waits because PostgreSQL is unreachable, full or read-only, else 0.",
    ),
)

DELAYS = (
    _histogram(
        "notification_delay",
        CONNECTION_POINT,
        "Latency of each notification, from reading the publication from its socket to queueing it for the subscriber. "
        "A device's message can wait unread for up to `flow.gather_ms` before that.",
        _us(DELAY_BUCKETS_MS),
    ),
    _histogram(
        "publish_ack",
        CONNECTION_POINT,
        "Time from reading an MQTT message with QoS 1 or 2 until it is acknowledged, including waits for the disk. In "
        "an overloaded process, the wait of a backlog in its socket is added.",
        _us(DELAY_BUCKETS_MS),
    ),
    _histogram(
        "queue_age",
        CONNECTION_POINT,
        "Age of the oldest unsent notification of each connected subscriber that is behind, sampled once per metrics "
        "interval and weighted by the subscriber's traffic. Time spent offline does not count.",
        _us(DELAY_BUCKETS_MS),
    ),
    _gauge(
        "session_write_seconds",
        CONNECTION_POINT,
        "The longest wait for a write to the session store in the last metrics interval.",
        "session_write_us",
    ),
    _gauge(
        "slowed_by",
        COORDINATOR,
        "1 while this limit makes the broker slow its publishers, and for 15 s afterwards, else 0.",
        {limit: f"slowed_by_{limit}" for limit in ("process", "disk", "network", "pool", "subscriber")},
        labels=("limit",),
    ),
    _gauge("slowed_publishers", COORDINATOR, "Publishers that the broker makes wait now.", labels=()),
    _gauge(
        "socket_wait_seconds",
        COORDINATOR,
        "How long the bytes of a device with a backlog wait to be read, at the slowest connection point. The "
        "notification latency does not include this wait.",
        "socket_wait_us",
        labels=(),
    ),
    _histogram(
        "publication_age",
        (ACCESS_POINT, MATCHER, EXIT_POINT),
        "Time from accepting a publication until a slice starts processing it. The difference between two layers is "
        "the time spent in the first and in the queue to the second.",
        _us(DELAY_BUCKETS_MS),
    ),
    _histogram(
        "match", MATCHER, "Matching time per publication: the time for a batch divided by its size.", MATCH_BUCKETS_US
    ),
    _histogram(
        "subscribe_ack",
        CONNECTION_POINT,
        "Time from a subscribe or unsubscribe request until every affected matcher has applied it.",
        _us(DELAY_BUCKETS_MS),
    ),
)

LOAD = (
    _counter(
        "useful_seconds",
        (*_ALL, COORDINATOR),
        "Time that a slice has spent working, which is whenever its event loop does not sleep. Slices that share a "
        "process divide that time. Its rate is the slice's utilisation.",
        "useful_us",
    ),
    _counter(
        "spare_seconds",
        (*_ALL, COORDINATOR),
        "The estimated part of that time which only shortens the wait for batches (`flow.gather_less_when_idle`), and "
        "would be saved at a higher load. The autoscaler and `status` subtract it.",
        "spare_us",
    ),
    _counter(
        "events",
        (*_ALL, COORDINATOR),
        "Events that a slice has handled, such as a batch of any size. Their fixed cost is busy time, but not load.",
    ),
    _counter("cpu_seconds", (*_ALL, COORDINATOR), "CPU time of the slice's process, over all threads.", "cpu_us"),
    _gauge("resident_bytes", (*_ALL, COORDINATOR), "Resident memory of the slice's process."),
    _gauge(
        "lane_backlog_messages",
        _ALL,
        "Unacknowledged messages sent to the slices of another layer. Acknowledgements can lag by up to 250 ms.",
        {to: f"{key}_messages" for to, key in TO_LAYERS.items()},
        label="to",
    ),
    _gauge(
        "lane_backlog_bytes",
        _ALL,
        "Bytes of unacknowledged messages sent to the slices of another layer.",
        {to: f"{key}_bytes" for to, key in TO_LAYERS.items()},
        label="to",
    ),
)

STATE = (
    _gauge(
        "subscriptions",
        (CONNECTION_POINT, MATCHER),
        "Subscriptions of a connection point's clients, or subscriptions held by a matcher.",
    ),
    _gauge("subscription_bytes", MATCHER, "Memory used by the normal forms of a matcher's subscriptions."),
    _gauge("index_bytes", MATCHER, "Memory used by the matching index."),
    _counter("subscription_changes", (ACCESS_POINT, MATCHER), "Subscriptions opened, updated or closed.", "changes"),
    _gauge("connections", CONNECTION_POINT, "Open client sockets."),
    _counter(
        "mqtt_messages", CONNECTION_POINT, "Messages accepted from MQTT clients, plus notifications sent to them."
    ),
    _gauge("mqtt_connections", CONNECTION_POINT, "Open sockets of MQTT clients."),
    _counter(
        "mqtt_bytes",
        CONNECTION_POINT,
        "Bytes of MQTT packets, `received` or `sent`.",
        {"received": "mqtt_bytes_received", "sent": "mqtt_bytes_sent"},
        label="direction",
    ),
    _gauge("sessions", CONNECTION_POINT, "Clients that are logged in."),
    _counter(
        "logins",
        (CONNECTION_POINT, COORDINATOR),
        "Logins by outcome. `client_id`: the id belongs to another user. `unavailable`: the user directory did not "
        "respond. The coordinator counts the failed logins at the web pages, the HTTP API and NGSI.",
        {
            "accepted": "logins_accepted",
            "wrong": "logins_wrong",
            "expired": "logins_expired",
            "client_id": "logins_client_id",
            "too_many": "logins_too_many",
            "unavailable": "logins_unavailable",
        },
        label="outcome",
    ),
    _gauge(
        "certificate_expires_seconds",
        CONNECTION_POINT,
        "Time until the client port's certificate expires, negative once it has expired. Absent without TLS.",
    ),
    _gauge(
        "client_trust_expires_seconds",
        CONNECTION_POINT,
        "Time until an authority in `client_ca` or its revocation list expires, negative once its clients are locked "
        "out. Absent without `client_ca`.",
    ),
    _gauge(
        "lanes_certificate_expires_seconds",
        _ALL,
        "Time until the machine's certificate in `lanes.tls` expires, or 0 if it is unusable. Absent without TLS.",
    ),
    _counter(
        "refused",
        CONNECTION_POINT,
        "Actions denied by a user's role: publications (`publish`), filters (`receive`), subscriptions above the limit"
        " (`subscriptions`), publications delivered but not retained (`valid`), and deliveries of messages that are not"
        " split and may have a reading that the role forbids (`whole`).",
        {
            "publish": "refused_publish",
            "receive": "refused_receive",
            "subscriptions": "refused_subscriptions",
            "valid": "refused_valid",
            "whole": "refused_whole",
        },
        label="reason",
    ),
    _counter(
        "throttled_seconds",
        CONNECTION_POINT,
        "Total time that clients were throttled, for their publish rate or for expensive filters.",
        {"publish": "throttled_publish_us", "filters": "throttled_filters_us"},
        label="limit",
    ),
    _counter("connections_refused", CONNECTION_POINT, "Connections closed by the connection point.", "refused"),
    _counter(
        "slow_clients_disconnected",
        CONNECTION_POINT,
        "Connections closed because the client consumed its notifications too slowly.",
        "slow_disconnected",
    ),
    _counter("clients_moved", CONNECTION_POINT, "Sessions moved to another connection point."),
    _counter("clients_disconnected_to_move", CONNECTION_POINT, "MQTT clients that had to reconnect for a move."),
    _counter("wills_outdated", CONNECTION_POINT, "Wills dropped because the client had already logged in again."),
    _counter("wills_matched", CONNECTION_POINT, "Held wills dropped because another client id had a matching will."),
    _counter("wills_unprotected", CONNECTION_POINT, "Wills admitted during a storage outage without a confirmed copy."),
    _gauge("held_wills", CONNECTION_POINT, "Wills of clean sessions that wait for their client's return."),
    _gauge("forwarded_clients", CONNECTION_POINT, "Clients connected here whose session is at another slice."),
    _gauge("durable_sessions", CONNECTION_POINT, "Durable sessions, connected or not."),
    _gauge(
        "durable_bytes", CONNECTION_POINT, "Bytes of unacknowledged notifications stored on disk for durable sessions."
    ),
    _gauge("limit_used_percent", CONNECTION_POINT, "Use of the nearest limit, which `kittiwake status` names from 80."),
    _gauge("memory_used_percent", CONNECTION_POINT, "Memory use of the whole machine or container, on Linux."),
    _gauge("unusable_files", COORDINATOR, "Settings whose files the replacement of a crashed process could not use."),
    _gauge("valid_publications", CONNECTION_POINT, "Messages retained for later subscribers."),
    _gauge("valid_full", CONNECTION_POINT, "1 while there is no capacity to retain further topics or keys, else 0."),
    _gauge("valid_bytes", CONNECTION_POINT, "Memory used by retained messages."),
    _counter("valid_given", CONNECTION_POINT, "Retained messages delivered to new subscriptions."),
    _gauge("sources", CONNECTION_POINT, "Announced sources of the connected clients."),
    _gauge(
        "sources_wanted", CONNECTION_POINT, "Announced sources that are wanted, or whose interest is not known yet."
    ),
    _counter("sources_untracked", CONNECTION_POINT, "Announcements that were refused, or exceeded a limit on sources."),
    _counter("interest_changes", CONNECTION_POINT, "Answers and changes of interest sent to sources."),
    _counter(
        "interest_overloads",
        CONNECTION_POINT,
        "Times that all sources were woken, because comparing them with new subscriptions fell a second behind.",
    ),
    _gauge("folds", CONNECTION_POINT, "Subscriptions that have a rule (a `then` clause)."),
    _gauge("fold_rows", CONNECTION_POINT, "Keys, such as stations, for which rules hold state."),
    _gauge("fold_bytes", CONNECTION_POINT, "Approximate memory used by rule state."),
    _counter("folded", CONNECTION_POINT, "Matching publications processed by rules."),
    _counter(
        "folded_divided", CONNECTION_POINT, "Matching publications processed by conditions that are divided by key."
    ),
    _counter(
        "rule_skipped",
        CONNECTION_POINT,
        "Matching publications that a rule could not use, for example because their time is invalid or too old.",
        {reason: f"rule_skipped_{reason}" for reason in skips.REASONS},
        label="reason",
    ),
    _counter("told", CONNECTION_POINT, "Notifications emitted by rules."),
    _counter("told_late", CONNECTION_POINT, "Notifications emitted by rules for readings that arrived late."),
    _counter("fold_restarts", CONNECTION_POINT, "Times that a rule lost its state and emitted `restarted`."),
    _gauge("past_subscriptions", CONNECTION_POINT, "Subscriptions with `since` or `warm`."),
    _gauge(
        "past_behind_seconds",
        CONNECTION_POINT,
        "The age of the oldest stored publication that a subscription with `since` is reading.",
    ),
    _counter("past_read", CONNECTION_POINT, "Notifications that were read from the matched output."),
    _counter(
        "past_fallbacks",
        CONNECTION_POINT,
        "Times that a subscription with `since` was too slow for live notifications, and returned to the output.",
    ),
    _counter("past_gaps", CONNECTION_POINT, "Times that a subscription with `since` found the stored past incomplete."),
    _gauge(
        "publishers_known",
        EXIT_POINT,
        "Publisher instances whose last sequence number is tracked for deduplication. "
        "MQTT devices that send one message at a time are usually not counted.",
        "publishers",
    ),
    _gauge(
        "incomplete_shares",
        EXIT_POINT,
        "Parts of batches that are waiting for a matcher's result or for an earlier part.",
    ),
    _gauge("view_epoch", (*_ALL, COORDINATOR), "The epoch (number) of the slice's current view."),
)

CLUSTER = (
    _gauge("slices", COORDINATOR, "Slices in the view, by layer.", _of_layers("slices"), labels=("layer",)),
    _gauge(
        "slices_shared",
        COORDINATOR,
        "Slices in the view that share their process with another slice, by layer.",
        _of_layers("slices_shared"),
        labels=("layer",),
    ),
    _gauge("slice_processes", COORDINATOR, "Processes that host the slices in the view."),
    _gauge("matcher_partitions", COORDINATOR, "Partitions of the subscriptions: the number of matchers in one copy."),
    _gauge("workers", COORDINATOR, "Processes that run one slice of each layer."),
    _gauge("matcher_copies", COORDINATOR, "Complete replicas of the matcher layer, which share the publication load."),
    _gauge(
        "slices_wanted",
        COORDINATOR,
        "The most recently requested number of slices, by layer.",
        _of_layers("slices_wanted"),
        labels=("layer",),
    ),
    _gauge(
        "slices_lost",
        COORDINATOR,
        "Slices that are unresponsive or being replaced.",
        _of_layers("slices_lost"),
        labels=("layer",),
    ),
    _counter(
        "transitions",
        COORDINATOR,
        "Finished view changes, by result.",
        {"committed": "transitions_committed", "aborted": "transitions_aborted"},
        labels=("result",),
    ),
    _histogram(
        "transition",
        COORDINATOR,
        "Duration of a view change, by phase. `all` is the total for a committed change.",
        _us(PHASE_BUCKETS_MS),
        labels=("phase",),
        values={phase: f"transition_{phase}" for phase in ("prepare", "copy", "switch", "retire", "abort", "all")},
    ),
    _gauge("transition_running", COORDINATOR, "1 during a view change, else 0.", labels=()),
    _counter("moved_groups", COORDINATOR, "Key groups moved to another matcher.", labels=()),
    _counter(
        "moved_subscriptions",
        COORDINATOR,
        "Subscriptions copied because their key group moved to another matcher.",
        labels=(),
    ),
    _counter(
        "moved_bytes",
        COORDINATOR,
        "Bytes of normal forms copied because their key group moved to another matcher.",
        labels=(),
    ),
    _counter(
        "operations",
        COORDINATOR,
        "Finished operations, such as `scale`, by result.",
        {state: f"operations_{state}" for state in ("done", "aborted", "merged")},
        labels=("result",),
    ),
    _counter("recoveries", COORDINATOR, "Recoveries from the failure of one or more slices.", labels=()),
    _histogram(
        "recovery",
        COORDINATOR,
        "Duration of a recovery, by phase. `all` runs from detecting the first failure until traffic resumes.",
        _us(PHASE_BUCKETS_MS),
        labels=("phase",),
        values={phase: f"recovery_{phase}" for phase in ("start", "connect", "rebuild", "all")},
    ),
    _gauge("coordinator_sessions", COORDINATOR, "Clients known to the coordinator as logged in.", labels=()),
    _gauge("conditions", COORDINATOR, "Defined conditions and shared rules.", labels=()),
    _gauge("conditions_stopped", COORDINATOR, "Conditions that have failed or are paused.", labels=()),
    _gauge(
        "login_files_expire_seconds",
        COORDINATOR,
        "Time until the next certificate in `hook.ca`, `web.ca`, `web.tls` or `ngsi.tls` expires. Absent without them.",
        labels=(),
    ),
    _gauge("users_failed", COORDINATOR, "1 while the users file cannot be loaded, else 0.", labels=()),
)

OUTPUT = (
    _counter("output_rows", EXIT_POINT, "Rows committed to the matched output."),
    _counter("output_appended", EXIT_POINT, "Rows submitted to the matched output."),
    _counter("output_lost", EXIT_POINT, "Rows not written because the disk was full."),
    _counter(
        "output_overloaded", EXIT_POINT, 'Unwritten rows whose publisher used `ack="stored"` and received an error.'
    ),
    _counter("output_segments", EXIT_POINT, "Segments committed to the output."),
    _counter("output_bytes", EXIT_POINT, "Bytes of the segments committed to the output."),
    _counter("output_errors", EXIT_POINT, "Writes to the output that failed and were retried."),
    _gauge("output_disk_full", EXIT_POINT, "1 while the output's disk or `output.backlog_bytes` is full, else 0."),
    _gauge("output_storage_unavailable", EXIT_POINT, "1 while rows wait in the store for object storage, else 0."),
    _gauge(
        "output_pending_bytes", EXIT_POINT, "Size of the output's write-ahead log, which `output.backlog_bytes` limits."
    ),
    _gauge("output_stored_bytes", EXIT_POINT, "Size of the output's segments and write-ahead log."),
    _gauge("output_space_bytes", EXIT_POINT, "Disk space into which the output can grow; -1 if it is not local."),
    _gauge("output_held_bytes", EXIT_POINT, "Size of the expired segments that another cluster's retention keeps."),
    _gauge("output_pending_rows", EXIT_POINT, "Rows submitted to the output and not yet committed."),
)

HEALTH = _gauge(
    "health_faults",
    COORDINATOR,
    "Reasons why the system is unhealthy. The cause is `stalled`, `lost` or `problem`. A link exports its own.",
    labels=("kind", "name", "cause"),
)
SERVICE_LOAD = _gauge(
    "service_load_ratio",
    COORDINATOR,
    "Share of one core used by a process that does not scale: the coordinator, `sinks`, `web`, `ngsi` or a link.",
    labels=("name",),
)

SINKS = (
    _gauge(
        "sink_up",
        COORDINATOR,
        "1 while a sink is running normally, and 0 while it cannot deliver.",
        "up",
        labels=("sink",),
    ),
    _gauge(
        "sink_lag_seconds",
        COORDINATOR,
        "Age of the oldest notification that a sink is writing.",
        "lag_s",
        labels=("sink",),
    ),
    _counter("sink_failures", COORDINATOR, "Failed attempts of a sink.", "failures", labels=("sink",)),
    _counter(
        "sink_notifications",
        COORDINATOR,
        "Notifications of a sink, by outcome: `delivered`, `dead_letter`, or `dropped` before the sink received them.",
        {"delivered": "delivered", "dead_letter": "dead_letters", "dropped": "dropped"},
        labels=("sink", "outcome"),
    ),
)

GROUPS = (
    _gauge("group_backlog", COORDINATOR, "Unacknowledged notifications of a worker group.", labels=("group", "user")),
    _gauge(
        "group_backlog_age_seconds",
        COORDINATOR,
        "Time since the oldest unacknowledged notification of a worker group was published.",
        labels=("group", "user"),
    ),
    _gauge("group_members", COORDINATOR, "Members of a worker group, including standbys.", labels=("group", "user")),
)

PIPELINE_UP = _gauge(
    "pipeline_up", COORDINATOR, "1 while the pipeline runs, and 0 while it starts, has failed or is gone.", labels=()
)
PIPELINE_QUIET = _gauge(
    "pipeline_quiet_seconds", COORDINATOR, "Time since the pipeline has last finished a step.", labels=()
)
PIPELINE_TABLES = tuple(
    make(f"pipeline_{name}", COORDINATOR, text, key, labels=("table",))
    for make, name, key, text in (
        (_counter, "rows", "rows", "Rows in a table of the pipeline."),
        (_counter, "rescued", "rescued", "Values that did not fit their column, and went to `_rescued`."),
        (_counter, "rescued_attributes", "rescued_attributes", "Attributes that have had their first rescued value."),
        (_counter, "rejected", "rejected", "Rows that failed an expectation."),
        (_counter, "gap_rows", "gaps", "Rows that retention deleted before a table had read them."),
        (_gauge, "lag_rows", "lag_rows", "Rows of the matched output that a table has not read."),
        (_gauge, "lag_seconds", "lag_s", "Age of the oldest row that a table has not read."),
        (_gauge, "aggregates_lag_seconds", "aggregates_lag_s", "How far the aggregates are behind their table."),
        (_gauge, "overtaken_in_seconds", "overtaken_in_s", "Time until retention deletes an unread row, or +Inf."),
    )
)
PIPELINE_EXPORT_LAG = _gauge(
    "pipeline_export_lag_seconds",
    COORDINATOR,
    "How long changed aggregates have been waiting to reach `postgres` or the `broker`.",
    labels=("table", "to"),
)
PIPELINE = (PIPELINE_UP, PIPELINE_QUIET, *PIPELINE_TABLES, PIPELINE_EXPORT_LAG)

AUTOSCALER = (
    _gauge(
        "desired_replicas",
        COORDINATOR,
        "Slices that each policy trigger proposes for a layer. The trigger `decision` is the autoscaler's final "
        "choice.",
        labels=("layer", "trigger"),
    ),
    _counter(
        "decisions",
        COORDINATOR,
        "Scaling decisions, by direction: `out`, `in` or `stay`.",
        labels=("layer", "direction"),
    ),
    _counter(
        "decision_blocked",
        COORDINATOR,
        "Scaling decisions in which a policy stage overrode the triggers' proposal.",
        labels=("layer", "reason"),
    ),
    _gauge("utilisation", COORDINATOR, "Fraction of time that a layer's busiest slice is busy.", labels=("layer",)),
    _gauge(
        "efficiency", COORDINATOR, "Observed speed-up of a layer divided by its number of slices.", labels=("layer",)
    ),
    _gauge("karp_flatt", COORDINATOR, "Experimentally determined serial fraction (Karp and Flatt).", labels=("layer",)),
    _gauge("cost_per_hour", COORDINATOR, "Hourly price of the running slices, in the policy's currency.", labels=()),
    _gauge("bursting", COORDINATOR, "1 while the policy calls for sending subscribers to partners.", labels=()),
    _gauge("borrowed_subscribers", COORDINATOR, "Subscribers that a partner cluster serves.", labels=("partner",)),
    _counter(
        "borrowed_subscriber_seconds", COORDINATOR, "Time that subscribers spent at a partner.", labels=("partner",)
    ),
    _counter("borrowed_cost", COORDINATOR, "Price of that time, in the policy's currency.", labels=("partner",)),
    _gauge(
        "slo_budget_left",
        COORDINATOR,
        "Remaining fraction of an SLO's error budget. Below 0, the SLO is violated.",
        labels=("slo",),
    ),
    _gauge(
        "slo_burn_rate",
        COORDINATOR,
        "Rate at which an SLO's error budget is consumed. 1 exhausts it exactly at the end of the SLO period.",
        labels=("slo", "window"),
    ),
)

METRICS: tuple[Metric, ...] = (
    *PUBLICATIONS,
    *DELIVERY,
    *DELAYS,
    *LOAD,
    *STATE,
    *CLUSTER,
    *OUTPUT,
    HEALTH,
    SERVICE_LOAD,
    *SINKS,
    *GROUPS,
    *PIPELINE,
    *AUTOSCALER,
)
BY_NAME: Mapping[str, Metric] = {metric.name: metric for metric in METRICS}
