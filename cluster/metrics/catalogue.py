"""Every metric that a cluster exports, in one list. The exporter, the dashboards, the alerts and the manual use it.

A slice's own metric has the labels `layer` and `slot`, and at most one more, whose values are listed here. The
cluster's own are exported by the coordinator; there `layer` says which layer it is about. No label holds anything that
a client chooses or numbers, so the number of series is bounded by the number of slices.

Names end with the unit, counters with `_total`. Histograms are kept as plain counts (`histogram.py`), in microseconds,
and are exported in seconds.

The books of publications, at each connection point and at each moment, exactly:

    accepted = matched + unmatched + rejected + repeated + abandoned + in flight

and at each exit point

    released = matched + unmatched + rejected       (repeated ones are not released; they are counted beside)
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, COORDINATOR, EXIT_POINT, MATCHER

PREFIX = "kittiwake_"


class Kind(Enum):
    """How a metric's values follow each other; the values are Prometheus's words."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


DELAY_BUCKETS_MS = (
    *(0.5, 1.0, 2.0, 3.0, 5.0, 7.5, 10.0, 15.0, 20.0, 30.0, 50.0, 75.0, 100.0, 150.0, 200.0, 300.0, 500.0, 750.0),
    *(1000.0, 1500.0, 2000.0, 3000.0, 5000.0, 7500.0, 10000.0, 20000.0, 30000.0, 60000.0),
)
"""Upper bounds; the autoscaler's are the same."""
MATCH_BUCKETS_US = (1, 2, 3, 5, 7, 10, 20, 30, 50, 70, 100, 200, 300, 500, 700, 1_000, 2_000, 5_000, 10_000, 100_000)
PHASE_BUCKETS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000)


@dataclass(frozen=True)
class Metric:
    """One metric, of as many series as its labels have values.

    name:    in full, as it is asked for in a query; a histogram's without _bucket, _sum and _count.
    layers:  of the slices that export it; `COORDINATOR` for what is the cluster's own.
    labels:  all of them, in order.
    values:  of the last label, unless that is `slot`: value -> the key of `gauges()` that it is read from. Without such
             a label the only key stands under "". What the autoscaler says has none: it names its labels itself.
    buckets: upper bounds of a histogram, in microseconds, without the infinite one.
    """

    name: str
    kind: Kind
    help: str
    layers: tuple[str, ...]
    labels: tuple[str, ...]
    unit: str
    values: Mapping[str, str]
    buckets: tuple[int, ...] = ()


_UNITS = ("seconds", "bytes")
SLICE_LABELS = ("layer", "slot")
"""Of what is a slice's own."""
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
    _counter(
        "publications_accepted",
        CONNECTION_POINT,
        "Publications accepted from clients.",
        "accepted",
    ),
    _counter(
        "publications_matched",
        CONNECTION_POINT,
        "Accepted publications that at least one subscription matched, as known from their acknowledgement.",
        "outcome_matched",
    ),
    _counter(
        "publications_unmatched",
        CONNECTION_POINT,
        "Accepted publications that no subscription matched.",
        "outcome_unmatched",
    ),
    _counter(
        "publications_rejected",
        CONNECTION_POINT,
        "Accepted publications that were not well-formed; their publishers were told why.",
        "outcome_rejected",
    ),
    _counter(
        "publications_repeated",
        CONNECTION_POINT,
        "Accepted publications that were released before: their publisher had connected again and sent them twice.",
        "outcome_repeated",
    ),
    _counter(
        "publications_abandoned",
        CONNECTION_POINT,
        "Accepted publications whose publisher had gone when a slice died: what became of them is not known.",
        "abandoned",
    ),
    _gauge(
        "publications_in_flight",
        CONNECTION_POINT,
        "Accepted publications whose outcome is not known yet.",
        "in_flight",
    ),
    _gauge(
        "publications_in_flight_bytes",
        CONNECTION_POINT,
        "Payload of the publications of connected clients that are not acknowledged.",
        "unacknowledged_bytes",
    ),
    _counter(
        "publications_sent_again",
        CONNECTION_POINT,
        "Publications sent into the cluster once more after a slice had died.",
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
        "Publications that a matcher has searched for; each goes to one copy of every partition.",
        "publications",
    ),
    _counter(
        "publications_released",
        EXIT_POINT,
        "Publications released in order by an exit point, by outcome; `repeated` ones were released before.",
        {"matched": "matched", "unmatched": "unmatched", "rejected": "rejected", "repeated": "duplicates"},
        label="outcome",
    ),
    _counter(
        "batches",
        (ACCESS_POINT, MATCHER),
        "Batches of publications that an access point has sent, or a matcher has searched.",
    ),
    _counter(
        "hits",
        MATCHER,
        "Subscriptions found to match, one for each pair of publication and subscription.",
    ),
)

DELIVERY = (
    _counter(
        "notifications",
        EXIT_POINT,
        "Notifications handed to connection points, one for each pair of publication and client.",
    ),
    _counter(
        "delivered",
        CONNECTION_POINT,
        "Notifications written to clients.",
        "notifications",
    ),
    _counter(
        "dropped",
        CONNECTION_POINT,
        "Notifications that were not delivered: the policy of a subscription of a slow client said so, or a durable "
        "session was over its quota.",
        {
            "drop_oldest": "dropped_oldest",
            "drop_newest": "dropped_newest",
            "latest_per_key": "dropped_latest_per_key",
            "quota": "dropped_quota",
        },
        label="reason",
    ),
    _counter(
        "repeats_dropped",
        CONNECTION_POINT,
        "Notifications that came twice after a slice had died, and were delivered once.",
        "duplicates",
    ),
    _counter("redelivered", CONNECTION_POINT, "Notifications of durable sessions delivered more than once."),
    _counter(
        "dead_letters",
        CONNECTION_POINT,
        "Notifications put into the dead-letter file: delivered as often as allowed, never acknowledged.",
    ),
    _gauge(
        "notifications_queued",
        CONNECTION_POINT,
        "Notifications that wait for their clients' credit, in memory or on disk.",
        {"memory": "queued", "durable": "durable_queued"},
        label="where",
    ),
    _gauge(
        "runs_held",
        CONNECTION_POINT,
        "Runs of publications whose acknowledgement waits for a place in a subscriber's queue.",
        "held_runs",
    ),
    _gauge(
        "disk_full",
        (CONNECTION_POINT, COORDINATOR),
        "1 while a write to the data directory waits for disk space, else 0.",
    ),
)

DELAYS = (
    _histogram(
        "notification_delay",
        CONNECTION_POINT,
        "From a publication's acceptance until its notification is in its subscriber's queue, for each notification.",
        _us(DELAY_BUCKETS_MS),
    ),
    _histogram(
        "publication_age",
        (ACCESS_POINT, MATCHER, EXIT_POINT),
        "Age of publications, since their acceptance, when a slice takes them up; the difference between two layers is "
        "the time spent in the former and in the queue to the latter.",
        _us(DELAY_BUCKETS_MS),
    ),
    _histogram(
        "match",
        MATCHER,
        "Time that a matcher took for a publication: the time for a batch, divided by the publications in it.",
        MATCH_BUCKETS_US,
    ),
    _histogram(
        "subscribe_ack",
        CONNECTION_POINT,
        "From a client's request to open or close a subscription until every matcher concerned has put it into effect.",
        _us(DELAY_BUCKETS_MS),
    ),
)

LOAD = (
    _counter(
        "useful_seconds",
        (*_ALL, COORDINATOR),
        "Time that a slice has spent working: handling what came and sending what follows from it, without waiting. "
        "Its rate is the share of time in use.",
        "useful_us",
    ),
    _counter(
        "cpu_seconds",
        (*_ALL, COORDINATOR),
        "Processor time of the slice's process, all threads.",
        "cpu_us",
    ),
    _gauge(
        "resident_bytes",
        (*_ALL, COORDINATOR),
        "Memory of the slice's process.",
    ),
    _gauge(
        "lane_backlog_messages",
        _ALL,
        "Messages sent to the slices of another layer that they have not confirmed; confirmations come at the latest "
        "every 50 ms.",
        {to: f"{key}_messages" for to, key in TO_LAYERS.items()},
        label="to",
    ),
    _gauge(
        "lane_backlog_bytes",
        _ALL,
        "Bytes of the messages sent to the slices of another layer that they have not confirmed.",
        {to: f"{key}_bytes" for to, key in TO_LAYERS.items()},
        label="to",
    ),
)

STATE = (
    _gauge(
        "subscriptions",
        (CONNECTION_POINT, MATCHER),
        "Subscriptions of the clients of a connection point, or those that a matcher holds.",
    ),
    _gauge("subscription_bytes", MATCHER, "Memory of the normal forms of a matcher's subscriptions."),
    _gauge("index_bytes", MATCHER, "Memory of the matching index."),
    _counter("subscription_changes", (ACCESS_POINT, MATCHER), "Subscriptions opened, updated or closed.", "changes"),
    _gauge("connections", CONNECTION_POINT, "Open sockets of clients."),
    _gauge("sessions", CONNECTION_POINT, "Clients that are logged in."),
    _counter(
        "logins",
        CONNECTION_POINT,
        "Logins by outcome; `client_id` is that of another user, `unavailable` a directory that does not answer.",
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
        "Time until the certificate of the client port expires; negative once it has. A port without TLS has none.",
    ),
    _counter(
        "refused",
        CONNECTION_POINT,
        "What a user's role did not allow: publications (`publish`), filters (`receive`), subscriptions beyond their "
        "number, and publications that were delivered and not kept as valid.",
        {
            "publish": "refused_publish",
            "receive": "refused_receive",
            "subscriptions": "refused_subscriptions",
            "valid": "refused_valid",
        },
        label="reason",
    ),
    _counter(
        "throttled_seconds",
        CONNECTION_POINT,
        "Time that clients had to wait, added up: for credit to publish, or with a costly filter.",
        {"publish": "throttled_publish_us", "filters": "throttled_filters_us"},
        label="limit",
    ),
    _counter("connections_refused", CONNECTION_POINT, "Connections ended by the connection point.", "refused"),
    _counter(
        "slow_clients_disconnected",
        CONNECTION_POINT,
        "Connections ended because their client did not consume its notifications in time.",
        "slow_disconnected",
    ),
    _gauge("durable_sessions", CONNECTION_POINT, "Durable sessions, connected or not."),
    _gauge(
        "durable_bytes",
        CONNECTION_POINT,
        "Notifications on disk that durable sessions have not acknowledged, in bytes.",
    ),
    _gauge("valid_publications", CONNECTION_POINT, "Valid publications that are kept for later subscribers."),
    _gauge("valid_bytes", CONNECTION_POINT, "Memory of the valid publications."),
    _counter("valid_given", CONNECTION_POINT, "Valid publications given to new subscriptions."),
    _gauge("folds", CONNECTION_POINT, "Subscriptions with a rule behind `then`."),
    _gauge("fold_rows", CONNECTION_POINT, "Keys, such as stations, of which these rules remember something."),
    _gauge("fold_bytes", CONNECTION_POINT, "Memory of what they remember, about."),
    _counter("folded", CONNECTION_POINT, "Matches that these rules have taken."),
    _counter("told", CONNECTION_POINT, "Notifications that they have made of them."),
    _counter("told_late", CONNECTION_POINT, "Those of them about readings that came after the rule's clock."),
    _counter("fold_restarts", CONNECTION_POINT, "Times that a rule has lost its state and told `restarted`."),
    _gauge(
        "publishers_known",
        EXIT_POINT,
        "Publishers, each start of their program counted, whose last sequence is remembered.",
        "publishers",
    ),
    _gauge(
        "incomplete_shares",
        EXIT_POINT,
        "Parts of batches that wait for a matcher's answer, or for an earlier part.",
    ),
    _gauge("view_epoch", (*_ALL, COORDINATOR), "The number of the view that the slice serves."),
    _gauge(
        "parked",
        ACCESS_POINT,
        "Publications and changes of subscriptions held back during a view change, with `stop_swap` alone.",
        {"publications": "parked_publications", "subscriptions": "parked_subscriptions"},
        label="what",
    ),
)

CLUSTER = (
    _gauge("slices", COORDINATOR, "Slices in the view, by layer.", _of_layers("slices"), labels=("layer",)),
    _gauge("matcher_partitions", COORDINATOR, "Matchers that share the subscriptions within one copy."),
    _gauge("matcher_copies", COORDINATOR, "Complete sets of matchers that share the publications."),
    _gauge(
        "slices_wanted",
        COORDINATOR,
        "Slices that were asked for last, by layer.",
        _of_layers("slices_wanted"),
        labels=("layer",),
    ),
    _gauge(
        "slices_lost",
        COORDINATOR,
        "Slices that are not heard of, or are being replaced.",
        _of_layers("slices_lost"),
        labels=("layer",),
    ),
    _counter(
        "transitions",
        COORDINATOR,
        "View changes that have ended, by result.",
        {"committed": "transitions_committed", "aborted": "transitions_aborted"},
        labels=("result",),
    ),
    _histogram(
        "transition",
        COORDINATOR,
        "Duration of a view change, by phase; `all` is the whole of a committed one.",
        _us(PHASE_BUCKETS_MS),
        labels=("phase",),
        values={phase: f"transition_{phase}" for phase in ("prepare", "copy", "switch", "retire", "abort", "all")},
    ),
    _gauge("transition_running", COORDINATOR, "1 while the view changes, else 0.", labels=()),
    _counter("moved_groups", COORDINATOR, "Key groups that have got another matcher.", labels=()),
    _counter(
        "moved_subscriptions",
        COORDINATOR,
        "Subscriptions copied because their key group got another matcher.",
        labels=(),
    ),
    _counter(
        "moved_bytes",
        COORDINATOR,
        "Bytes of normal forms copied because their key group got another matcher.",
        labels=(),
    ),
    _counter(
        "operations",
        COORDINATOR,
        "Operations (a `scale` is one) that have ended, by result.",
        {state: f"operations_{state}" for state in ("done", "aborted", "merged")},
        labels=("result",),
    ),
    _counter("recoveries", COORDINATOR, "Recoveries from the death of one slice or several.", labels=()),
    _histogram(
        "recovery",
        COORDINATOR,
        "Duration of a recovery, by phase; `all` is from the first death noticed until everything goes on.",
        _us(PHASE_BUCKETS_MS),
        labels=("phase",),
        values={phase: f"recovery_{phase}" for phase in ("start", "connect", "rebuild", "all")},
    ),
    _gauge("coordinator_sessions", COORDINATOR, "Clients known to the coordinator as logged in.", labels=()),
    _gauge("conditions", COORDINATOR, "Defined conditions and shared rules.", labels=()),
    _gauge("conditions_stopped", COORDINATOR, "Conditions that have failed or are paused.", labels=()),
    _gauge("users_failed", COORDINATOR, "1 while the file with the users cannot be read, else 0.", labels=()),
)

OUTPUT = (
    _counter("output_rows", EXIT_POINT, "Rows of publications that are committed to the output."),
    _counter("output_appended", EXIT_POINT, "Rows of released publications that were to be written to the output."),
    _counter("output_lost", EXIT_POINT, "Rows that were not written, as there was no room for them."),
    _counter(
        "output_overloaded", EXIT_POINT, 'Rows without room whose publisher had asked for `ack="stored"`, and was told.'
    ),
    _counter("output_segments", EXIT_POINT, "Segments committed to the output."),
    _counter("output_bytes", EXIT_POINT, "Bytes of the segments committed to the output."),
    _counter("output_errors", EXIT_POINT, "Writes to the output that failed and were tried again."),
    _gauge("output_disk_full", EXIT_POINT, "1 while there is no room for more output, else 0."),
    _gauge("output_pending_rows", EXIT_POINT, "Rows that are handed over and not committed yet."),
)

AUTOSCALER = (
    _gauge(
        "desired_replicas",
        COORDINATOR,
        "Slices that a trigger of the policy proposes for a layer; `decision`: those that the autoscaler decided on.",
        labels=("layer", "trigger"),
    ),
    _counter(
        "decisions", COORDINATOR, "Decisions taken, by direction: `out`, `in` or `stay`.", labels=("layer", "direction")
    ),
    _counter(
        "decision_blocked",
        COORDINATOR,
        "Decisions in which a stage kept the autoscaler from what the triggers proposed.",
        labels=("layer", "reason"),
    ),
    _gauge("utilisation", COORDINATOR, "Share of its time that a layer's busiest slice works.", labels=("layer",)),
    _gauge(
        "efficiency",
        COORDINATOR,
        "Speed-up of a layer divided by its slices, from what was observed.",
        labels=("layer",),
    ),
    _gauge("karp_flatt", COORDINATOR, "Experimentally determined serial fraction (Karp and Flatt).", labels=("layer",)),
    _gauge(
        "cost_per_hour", COORDINATOR, "Price of the running slices for an hour, in the policy's currency.", labels=()
    ),
    _gauge(
        "slo_budget_left",
        COORDINATOR,
        "Share of an objective's error budget that is left: 1 is all of it, below 0 the objective is missed.",
        labels=("slo",),
    ),
    _gauge(
        "slo_burn_rate",
        COORDINATOR,
        "How fast an objective's error budget is used up; 1 uses it up exactly within the objective's period.",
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
    *AUTOSCALER,
)
BY_NAME: Mapping[str, Metric] = {metric.name: metric for metric in METRICS}
