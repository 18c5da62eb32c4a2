"""Decides whether the system is healthy, for the status commands, the console and the alerts.

The system is healthy while data reach their destinations. It is unhealthy when data have been lost recently, when
waiting data have made no progress for STALL_S, when messages wait inside the broker for LATE_S, or when something needs
an operator. The verdict is a list of faults, which is empty if all is well. A limit that is nearly or fully used gives
a warning, which leaves the system healthy, until it refuses something. So does a file that only a replacement needs.
Slowed publishers give a warning or a fault (`cluster/coordinator/slowing.py`).

Liveness and readiness probes do not use the verdict, because restarting a broker does not repair a dead webhook.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from cluster.health.pipeline_status import PipelineReport
from cluster.helpers.quantities import duration_text, size_text
from cluster.helpers.timestamps import iso_text

STALL_S = 60.0
"""How long waiting data may make no progress."""
LATE_S = 10.0
"""How long messages may wait because of the broker."""
CUT_S = 3600.0
"""How long an uplink or link may be disconnected while nothing waits."""
RECENT_S = 900.0
"""How long a loss counts as recent."""
OUTBOX_RECENT_S = 86_400.0
"""The same for uplinks and links, which run unattended and are checked less often."""
PIPELINE_STEP_S = 300.0
"""How long one step of the pipeline, such as a Spark job, may take."""
PIPELINE_LAG_S = 900.0
"""How far a table or its aggregates may be behind."""
OVERTAKEN_S = 3600.0
"""A table that lags is a problem from this long before retention deletes its unread rows."""
STALLED_GAUGE = "condition_stalled_ms:"
"""Followed by a condition's name, the key under which a connection point reports how long its results have waited."""
SKIPPED_GAUGE = "condition_skipped:"
"""Followed by `REASON:NAME`, the key for the number of readings that a condition has skipped for this reason."""
USED_GAUGE = "condition_used:"
"""Followed by a condition's name, the key that is present once the condition has used a reading."""
RECOVERED, REBUILT = "all its rows were recovered", "it has been rebuilt; `kittiwake output verify` lists any gaps"
SHARED = "both lose rows until one of them has another output.path"
"""The endings of the damage reports for which a restore would only lose data."""
BACKLOG_GAUGES = ("has_backlog", "gap_from_us", "gap_until_us")
"""Followed by `:` and a sink's client id, what a connection point reports about that sink's backlog in the output."""
LIMIT_GAUGE = "limit_used_percent:"
"""The start of the keys under which a connection point reports the limits that it has nearly reached."""
REFUSING_GAUGE = "limit_refusing:"
"""The same for those of them that have refused or dropped something within RECENT_S."""
PAID_GAUGE = "limit_paid:"
"""Followed by a shared limit's setting, `:` and a client id, how many messages the client has recently lost to it."""
QUOTA_USED_GAUGE, QUOTA_LIMIT_GAUGE = "quota_used:", "quota_limit:"
"""Followed by `SETTING:SUBJECT`, the use and the size of a quota, such as that of one user."""
WAIT_GAUGE = "waiting_ms"
"""A slice's longest wait, if any. Each wait has this key with `:PLACE`, or for a lane `:LAYER:SLOT:INCARNATION`."""
SLOWED_GAUGE = "slowed_ms:"
"""Followed by the limit, for how long a connection point has slowed its publishers without a break, from 1,000 ms on.

The limit is `process`, `disk`, `subscriber:CLIENT_ID` for the policy `block`, `window:CLIENT_ID` for a subscriber with
a small window, `pool` if large packets wait to be read, or `elsewhere` if acknowledgements are late for another reason.
"""
WINDOW_GAUGE, ROUND_TRIP_GAUGE = "slowing_window:", "slowing_round_trip_us:"
"""Followed by the client id of a limit `window`, that subscriber's window in messages, and its round trip."""
SLOWED_PUBLISHERS_GAUGE = "slowed_publishers"  # how many publishers wait at a connection point now
SOCKET_WAIT_GAUGE = "socket_wait_us"  # how long the bytes of a device with a backlog wait for their turn to be read
STARVED_GAUGE = "starved"  # present while a slice waits for a core more than half of the time
FILE_GAUGE = "unusable_file:"
"""Followed by the error, the key under which a slice reports a file that its replacement could not use."""
LOCKOUT_GAUGE = "locked_out:"  # followed by the cause
NO_CERTIFICATE_GAUGE = "no_certificate:"
"""Followed by the setting, the key under which a connection point reports a TLS port that it cannot serve."""
NEAR_PERCENT = 80  # a limit counts as nearly reached from this use
MEMORY = "the memory of the machine or container"
MEMORY_ADVICE = "add memory, or lower durable.total_bytes, durable.session_bytes, folding.bytes and valid.bytes"
OPEN_FILES = "the open-file limit"
"""Takes the place of the setting `client_limits.connections` where it allows fewer connections."""
OPEN_FILES_ADVICE = "raise the hard limit (`ulimit -Hn`, or LimitNOFILE with systemd), and restart the broker"
_SYSTEM_ADVICE = {OPEN_FILES: OPEN_FILES_ADVICE, MEMORY: MEMORY_ADVICE}
OF_CLIENT = "client "  # how a `LimitUse.subject` that is a client begins
PUSH_SINK = "web.push"
"""The name under which Web Push is listed among the sinks, whose own names have no dot."""

Kind = Literal["broker", "sink", "condition", "uplink", "link", "pipeline"]
Cause = Literal["lost", "stalled", "problem"]

_ADVICE: dict[Kind, tuple[str, str]] = {
    "sink": (
        "repair the destination or the sink's settings; `kittiwake sink test {name}` tries them",
        "`kittiwake sink list` has the counts, and `kittiwake dead-letters list` what can be sent again",
    ),
    "pipeline": (
        "`kittiwake pipeline status` and the log have the details",
        "keep the matched output longer, or give Spark more cores; `kittiwake pipeline status` has the counts",
    ),
    "condition": ("see `kittiwake condition list`, and look for a full disk or a blocking subscriber", ""),
    "uplink": (
        "check the network and the upstream broker; `kittiwake edge status` has the details",
        "`kittiwake edge status` has the counts, and `kittiwake edge refused` what can be sent again",
    ),
    "link": (
        "check the network and both brokers; `kittiwake link status` has the details",
        "`kittiwake link status` has the counts, and `kittiwake link refused` what can be sent again",
    ),
}
"""The next step for each kind of flow: when it does not deliver, and after a loss."""
_PUSH_ADVICE = "check that the web server runs and reaches the push services; `kittiwake sink list` has the last error"


class Flow(msgspec.Struct, frozen=True):
    """What the verdict needs to know about a sink, condition or table, or one direction of an uplink or link."""

    kind: Kind
    name: str
    stalled_s: float = 0.0
    """How long data have waited without any being delivered or set aside. 0 if nothing waits."""
    cut_s: float = 0.0
    """How long an end has been disconnected, whether or not data wait."""
    error: str = ""
    """Why it makes no progress, if that is known."""
    problems: Sequence[str] = ()
    """What needs an operator, however briefly it has lasted."""
    last_loss: str = ""
    last_loss_s: float | None = None
    """How long ago it last dropped data or set them aside, or None if it never has."""
    is_loss_certain: bool = True  # False if there is only a possible gap


class Fault(msgspec.Struct, frozen=True):
    """One reason why the system is unhealthy."""

    kind: Kind
    name: str
    cause: Cause
    text: str
    advice: str
    """The next step for the operator."""


class LimitUse(NamedTuple):
    """How much of a limit a connection point uses. Refusals or losses begin at 100 percent."""

    setting: str
    subject: str
    """The client or condition that has this limit to itself, or "" if the limit applies to all together."""
    percent: int
    is_refusing: bool = False
    """Whether the limit has recently refused, dropped or held back something."""
    payers: tuple[tuple[str, int], ...] = ()
    """The clients that have recently lost the most messages to a shared limit, each with their number."""

    @property
    def kind(self) -> tuple[str, bool]:
        """The setting, and whether the subject is a client. Only the fullest of each kind is reported."""
        return self.setting, self.subject.startswith(OF_CLIENT)

    @property
    def is_fault(self) -> bool:
        """Whether the limit is reached and refuses. A client's own limit is no fault, and the client is notified."""
        return self.percent >= 100 and self.is_refusing and not self.subject.startswith(OF_CLIENT)

    @property
    def gauges(self) -> dict[str, int]:
        name = f"{self.setting}:{self.subject}"
        paid = {f"{PAID_GAUGE}{self.setting}:{client_id}": count for client_id, count in self.payers}
        return paid | {LIMIT_GAUGE + name: self.percent} | ({REFUSING_GAUGE + name: 1} if self.is_refusing else {})

    @property
    def state(self) -> str:
        return "reached" if self.percent >= 100 else f"{self.percent} % used"

    @property
    def text(self) -> str:
        name = self.setting if self.setting in _SYSTEM_ADVICE else f"the limit {self.setting}"
        return f"{name} is {self.state}" + (f" by {self.subject}" if self.subject else "")

    @property
    def losses_text(self) -> str:
        losses = ", ".join(f"{OF_CLIENT}{client_id!r} has lost {count:,}" for client_id, count in self.payers)
        return losses and f", and the largest queues drop messages: {losses}"

    @property
    def advice(self) -> str:
        return _SYSTEM_ADVICE.get(self.setting, f"raise {self.setting}, and run `kittiwake reload`")


def limit_uses(status: Mapping[str, Any]) -> Iterator[tuple[LimitUse, Mapping[str, Any]]]:
    """Yield each limit that a status document reports as nearly or fully used, and the row of its slice."""
    for row in status.get("members", []):
        for key, percent in row.get("counters", {}).items():
            if key.startswith(LIMIT_GAUGE):
                _, setting, subject = key.split(":", 2)
                is_refusing = f"{REFUSING_GAUGE}{setting}:{subject}" in row["counters"]
                paid = f"{PAID_GAUGE}{setting}:"
                payers = [(name.removeprefix(paid), n) for name, n in row["counters"].items() if name.startswith(paid)]
                yield LimitUse(setting, subject, percent, is_refusing, tuple(payers)), row


def limit_findings(status: Mapping[str, Any], *, are_faults: bool) -> list[Fault]:
    """Return the faults, or else the warnings, about the limits in a status document."""
    findings = []
    for use, row in limit_uses(status):
        if use.is_fault == are_faults:
            text = f"{use.text} at {row['layer']} {row['slot']}{use.losses_text}"
            findings.append(Fault("broker", use.setting, "problem", text, use.advice))
    return findings


def faults_of(flows: Iterable[Flow], max_cut_s: float | None = None) -> list[Fault]:
    """Return the verdict on some flows, which are healthy if the list is empty.

    Args:
        max_cut_s: The longest disconnection that the operator accepts, even while data wait.
    """
    return [fault for flow in flows for fault in _flow_faults(flow, max_cut_s)]


def _flow_faults(flow: Flow, max_cut_s: float | None) -> Iterator[Fault]:
    def fault(cause: Cause, text: str) -> Fault:
        advice = _ADVICE[flow.kind][cause == "lost"].format(name=flow.name)
        if (flow.kind, flow.name) == ("sink", PUSH_SINK):  # it has neither a test command nor dead letters
            advice = _PUSH_ADVICE
        return Fault(flow.kind, flow.name, cause, f"{flow.kind} {flow.name}{text}", advice)

    why = f": {flow.error}" if flow.error else ""
    # `max_cut_s` excuses only a disconnection. It also limits the stall, because each reconnection resets `cut_s`.
    stall_s = max(max_cut_s, STALL_S) if max_cut_s is not None and flow.cut_s else STALL_S
    if flow.stalled_s >= stall_s:
        yield fault("stalled", f" has made no progress for {duration_text(flow.stalled_s)}{why}")
    elif flow.cut_s > (CUT_S if max_cut_s is None else max_cut_s):
        yield fault("stalled", f" has been cut for {duration_text(flow.cut_s)}{why}")
    for problem in flow.problems:
        yield fault("problem", f": {problem}")
    recent_s = OUTBOX_RECENT_S if flow.kind in ("uplink", "link") else RECENT_S
    if flow.last_loss_s is not None and flow.last_loss_s < recent_s:
        verb = "lost data" if flow.is_loss_certain else "found a possible gap"
        yield fault("lost", f" {verb} {duration_text(flow.last_loss_s)} ago: {flow.last_loss}")


def sink_flow(name: str, row: Mapping[str, Any]) -> Flow:
    """Return the flow of a sink, given its row in the sink process's report."""
    error, problems = row.get("error", ""), []
    if row["state"] == "paused":  # it does not resume on its own
        problems.append(f"{error}; `kittiwake sink reload` resumes it")
    elif row["state"] == "failed" and not row.get("has_queue", True):
        problems.append(f"it cannot subscribe, and misses what is published: {error}")
    losses = []
    if is_certain := bool(row.get("dead_letters") or row.get("dropped") or not row.get("gaps")):
        losses.append(f"dead letters {row.get('dead_letters', 0):,}, dropped {row.get('dropped', 0):,} since its start")
    if "gap_until_us" in row:
        times = f"{iso_text(row.get('gap_from_us', 0))} to {iso_text(row['gap_until_us'])}"
        losses.append(f"the matched output may lack readings from {times}; the log has the cause")
    return Flow(
        "sink",
        name,
        stalled_s=row.get("stalled_s", 0.0),
        error=error,
        problems=problems,
        last_loss="; ".join(losses) or "the matched output may lack readings; the log has the time and the cause",
        is_loss_certain=is_certain,
        last_loss_s=row.get("last_loss_s"),
    )


def pipeline_flows(report: PipelineReport) -> Iterator[Flow]:
    """Yield the flows of the pipeline's process, of each table, and of each export of aggregates."""
    if report.state == "failed":
        yield Flow("pipeline", "process", problems=[report.error])
    elif report.state == "down" or report.quiet_s >= PIPELINE_STEP_S:
        yield Flow("pipeline", "process", report.quiet_s, error=report.error or report.progress)
    for table in report.tables:
        problems = []
        if table.overtaken_in_s is not None and table.overtaken_in_s < OVERTAKEN_S and table.lag_s >= STALL_S:
            problems.append(f"retention deletes its unread rows in {duration_text(max(table.overtaken_in_s, 0))}")
        if (lag_s := max(table.lag_s, table.aggregates_lag_s)) >= PIPELINE_LAG_S:
            problems.append(f"it is {duration_text(lag_s)} behind")
        yield Flow(
            "pipeline",
            f"table {table.name}",
            stalled_s=report.failing_s.get(table.name, 0.0),
            error=table.error,
            problems=problems,
            last_loss=f"retention has deleted {table.gaps:,} unread rows in total",
            last_loss_s=None if table.last_gap_at_s is None else max(report.time_s - table.last_gap_at_s, 0),
        )
    for export in report.exports:
        if export.error or export.lag_s >= PIPELINE_STEP_S:
            yield Flow("pipeline", f"{export.table} to {export.to}", export.lag_s, error=export.error)


LOSSES = {
    "dropped_quota": (
        "the queue of a durable session overflowed",
        "find the client in the console; end a forgotten session with `kittiwake clients delete`, make a connected "
        "client read faster, or raise the limits in the section `durable`",
    ),
    "dead_letters": ("a notification became a dead letter", "`kittiwake dead-letters list` shows why"),
    "output_lost": ("rows of the matched output were not written", "free space on the disk of output.path"),
}
"""The slices' counters of acknowledged data that were lost, each with its description and the next step.

What a subscriber's own policy drops is not among them.
"""
WRITE_WAITS = {
    "disk_full": ("THE DISK IS FULL, waiting for space", "free space on the disk of the data directory"),
    "disk_hung": ("THE DISK DOES NOT RESPOND, waiting for a write", "check the disk, its mount and the kernel's log"),
    "store_unavailable": ("THE STORE IS UNREACHABLE OR FULL, waiting for PostgreSQL", "the log has the error"),
    "output_storage_unavailable": (
        "OBJECT STORAGE IS UNAVAILABLE, the matched output waits in the store",
        "the log has the error",
    ),
}
_ADD_CAPACITY = "`kittiwake top` shows the load; {capacity}"
CAPACITY_ADVICE = {
    "growing": "the cluster is growing automatically, and `kittiwake transitions` shows the progress",
    "no_core": "no core is left for another worker, so add cores or machines, or publish less",
    "automatic": "workers are added automatically if the load lasts and can be spread",
    "manual": "add capacity with `kittiwake scale`, or publish less",
}
"""The next step in an overload, by whether and how the cluster can grow."""
_CHECK_STORAGE = "check the latency and the load of the disk or of PostgreSQL"
PLACES = {
    "process": ("{} is suspended, blocked or short of CPU time", "check that process, and its machine's load and swap"),
    "input": ("{} is overloaded, or the network to it is slow", _ADD_CAPACITY),
    "sockets": ("{} is too busy to read its clients' sockets", _ADD_CAPACITY),
    "subscribers": ("{} or its disk is too slow for its subscribers", _ADD_CAPACITY),
    "sessions": ("the session store of {} is slow", _CHECK_STORAGE),
    "output": ("the matched output of {} is slow, or its backlog is full", _CHECK_STORAGE),
}
"""Where messages can wait inside the broker, each with the likely cause and the next step."""


def latency_fault(wait_s: float, place: str, process: str, growth: str, *, is_starved: bool) -> Fault:
    """Return the verdict on a long wait. It is no part of `broker_faults`, because a restart adds to an overload."""
    cause, advice = PLACES[place]
    if is_starved and place in ("input", "sockets", "subscribers"):
        cause, advice = "{} is short of CPU time", "stop other work on its machine, or add cores or machines"
    text = f"messages have waited {duration_text(wait_s)} inside the broker; likely cause: {cause.format(process)}"
    return Fault("broker", "latency", "stalled", text, advice.format(capacity=CAPACITY_ADVICE[growth]))


SLOWING_LIMITS = {
    "process": ("the CPU time of {}", _ADD_CAPACITY),
    "disk": ("the disk or store of {}", _CHECK_STORAGE),
    "network": ("the network to {}", "check the network between the machines; one that stays cut off is evicted"),
    "pool": (
        "the memory for large messages at {}",
        "free space in its temporary folder (TMPDIR or /var/tmp), or raise `flow.publish_pool_bytes`",
    ),
    "subscriber": (
        "the subscriber {}",
        "make it read faster, raise its receive window or narrow its filter; or replace the policy `block`",
    ),
    "window": (
        "the window of the subscriber {}",
        "raise its window to 100 or more (MQTT: Receive Maximum and `mqtt.in_flight_messages`; SDK: `receive_window`), "
        "or narrow its filter; only the publishers that it receives wait for it",
    ),
}
"""What can make the broker slow its publishers, each with its description and the next step."""
SLOWED = "publishers have been slowed for"
NOTICED_SOCKET_WAIT_US = 100_000


def slowing_finding(limit: str, names: str, length_s: float, growth: str = "manual", *, is_fault: bool) -> Fault:
    """Return the warning or fault about slowed publishers. The fault has the name and effects of `latency_fault`."""
    description, advice = SLOWING_LIMITS[limit]
    text = f"{SLOWED} {duration_text(length_s)}; the limit is {description.format(names)}"
    advice = advice.format(capacity=CAPACITY_ADVICE[growth])
    return Fault("broker", "latency", "stalled" if is_fault else "problem", text, advice)


def is_delay(finding: Fault) -> bool:
    """Return whether a fault or warning means that any publication may be delivered late."""
    is_blocked = finding.cause == "stalled" or finding.name in ("latency", "state", "slices", *WRITE_WAITS)
    return finding.kind == "broker" and is_blocked


def latency_caveat(status: Mapping[str, Any]) -> str:
    """Describe the wait that the measured latency omits, which starts when a message is read; "" if it is short."""
    wait_us = max((row.get("counters", {}).get(SOCKET_WAIT_GAUGE, 0) for row in status.get("members", [])), default=0)
    if wait_us >= NOTICED_SOCKET_WAIT_US:
        return f"backlogs first wait {wait_us / 1e6:.1f} s in their sockets"
    findings = (*status.get("health", ()), *status.get("warnings", ()))
    return "publishers are slowed, and wait first" if any(one["text"].startswith(SLOWED) for one in findings) else ""


def _reporting(status: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the rest of each gauge's key with this prefix, and the row of its slice."""
    for row in status.get("members", []):
        yield from ((key.removeprefix(prefix), row) for key in row.get("counters", {}) if key.startswith(prefix))


def certificate_faults(status: Mapping[str, Any]) -> Iterator[Fault]:
    """Yield a fault for each TLS port whose files have expired, or that a replacement has had to leave out."""
    for cause in sorted({cause for cause, _ in _reporting(status, LOCKOUT_GAUGE)}):
        advice = "renew the file, or remove an authority that is retired; no restart is needed"
        yield Fault("broker", cause.partition(":")[0], "problem", f"{cause}, so its clients cannot connect", advice)
    for setting, row in _reporting(status, NO_CERTIFICATE_GAUGE):
        text = f"{row['layer']} {row['slot']} has an expired certificate, or none, for {setting}"
        yield Fault("broker", setting, "problem", text, "renew or repair the files; no restart is needed")


def file_warnings(status: Mapping[str, Any]) -> list[Fault]:
    """Return a warning for each file that the replacement of a crashed process could not use."""
    hosts = defaultdict[str, set[str]](set, {error: set() for error in status.get("unusable_files", [])})
    for error, row in _reporting(status, FILE_GAUGE):
        hosts[error].add(row["host"])
    advice = "repair it now, because the replacement of a crashed process needs it"
    places = {error: f" on {', '.join(sorted(names))}" if names else "" for error, names in hosts.items()}
    return [Fault("broker", "files", "problem", f"unusable file{on}: {error}", advice) for error, on in places.items()]


def broker_faults(status: Mapping[str, Any], losses_s: Mapping[str, float]) -> list[Fault]:
    """Return the verdict on the broker's own processes.

    Args:
        status: The coordinator's status document.
        losses_s: How long ago each counter of LOSSES last rose.
    """
    members = {f"{row['layer']} {row['slot']}": row for row in status.get("members", [])}
    gauges = {"coordinator": status.get("coordinator", {})}
    gauges |= {name: row.get("counters", {}) for name, row in members.items()}
    faults = []
    details = "`kittiwake status -v` shows the processes"
    if status["state"] != "serving":
        faults.append(Fault("broker", "state", "problem", f"the cluster is {status['state']}", details))
    if lost := [name for name, row in members.items() if row.get("state") == "lost"]:
        faults.append(Fault("broker", "slices", "problem", f"no answer from {', '.join(lost)}", details))
    for gauge, (text, advice) in WRITE_WAITS.items():
        if waiting := [name for name, values in gauges.items() if values.get(gauge)]:
            faults.append(Fault("broker", gauge, "problem", f"{text}: {', '.join(waiting)}", advice))
    faults += limit_findings(status, are_faults=True)
    for counter, ago_s in losses_s.items():
        if ago_s < RECENT_S:
            text, advice = LOSSES[counter]
            faults.append(Fault("broker", counter, "lost", f"{text} {duration_text(ago_s)} ago", advice))
    return faults


def start_faults(waiting: Sequence[str], missed: Sequence[str], opened_s: float) -> list[Fault]:
    """Return the verdict on a cluster's start, given the receivers that it waits for, or gave up `opened_s` ago."""
    advice = "`kittiwake sink list`, `kittiwake condition list` or the log has the reason"
    if waiting:
        return [Fault("broker", "start", "problem", f"publishers wait for {', '.join(waiting)} to subscribe", advice)]
    if missed and opened_s < RECENT_S:
        text = f"publishers were admitted {duration_text(opened_s)} ago, before {', '.join(missed)} could receive"
        return [Fault("broker", "start", "lost", text, advice)]
    return []


def damage_fault(report: object, description: str = "") -> Fault:
    """Return the verdict on a damaged file, given the path of its report (`actors/broker/storage/damage.py`)."""
    text = description or f"{report} was damaged, and data may be lost (the log has the details)"
    remedy = "copy the file from a backup" if ".parquet." in str(report) else "use `kittiwake restore` with a backup"
    advice = "then" if text.endswith((RECOVERED, REBUILT, SHARED)) else f"then {remedy}, or accept the loss and"
    if not description or "disk space" in description:  # an open database may have the only copy of its rows
        advice = "if it is full, free space before any restart; then restore a backup if data were lost, or"
    return Fault("broker", "storage", "lost", text, f"check the storage; {advice} delete {report}*")


def faults_in(status: Mapping[str, Any]) -> list[Fault]:
    """Return the verdict in a status document."""
    return msgspec.convert(status["health"], list[Fault])


def warnings_in(status: Mapping[str, Any]) -> list[Fault]:
    """Return the warnings that accompany the verdict in a status document, or derive them if it lists none."""
    if "warnings" in status:
        return msgspec.convert(status["warnings"], list[Fault])
    limits = limit_findings(status, are_faults=False)
    others = _skip_warnings(status) + _sink_warnings(status) + _retention_warnings(status) + _space_warnings(status)
    return file_warnings(status) + store_warnings(status) + limits + others


def _retention_warnings(status: Mapping[str, Any]) -> list[Fault]:
    advice = "if that cluster is a second one, give it another pipeline.to"
    warnings = [
        Fault("pipeline", name, "problem", f"table {name} keeps its data beyond their retention: {reason}", advice)
        for name, reason in (status.get("pipeline") or {}).get("held", {}).items()
    ]
    if held := sum(row.get("counters", {}).get("output_held_bytes", 0) for row in status.get("members", [])):
        text = (
            f"the matched output keeps {size_text(held)} beyond its retention, because another cluster has written "
            "there, may still run, and may keep its rows longer"
        )
        advice = "the log names its machine and the file that ends this; give a second cluster another output.path"
        warnings.append(Fault("broker", "output", "problem", text, advice))
    return warnings


def _space_warnings(status: Mapping[str, Any]) -> list[Fault]:
    """Return a warning once the matched output has taken most of the disk space that it may use."""
    counters = (row.get("counters", {}) for row in status.get("members", []))
    logs = [one for one in counters if one.get("output_space_bytes", -1) >= 0]
    if not logs:
        return []
    stored, left = sum(one["output_stored_bytes"] for one in logs), min(one["output_space_bytes"] for one in logs)
    if 100 * stored < NEAR_PERCENT * (stored + left):
        return []
    text = (
        f"the matched output has {size_text(stored)}, and {size_text(left)} of disk space left; beyond that, it "
        "deletes its oldest rows early if it has a retention, and otherwise stops storing new ones"
    )
    advice = "enlarge the disk, or set a lower output.retention_age_s or output.retention_bytes"
    return [Fault("broker", "output", "problem", text, advice)]


def store_warnings(status: Mapping[str, Any]) -> list[Fault]:
    """Return a warning if the store does not sync its commits, which no client can override."""
    if status.get("environment", {}).get("store", {}).get("fsync") != "off":
        return []
    text = "PostgreSQL runs with fsync off, so a crash of its machine can lose acknowledged publications"
    return [Fault("broker", "store", "problem", text, "set fsync to on in the server's configuration")]


def _sink_warnings(status: Mapping[str, Any]) -> list[Fault]:
    advice = "define the condition, or correct the sink's filter"
    return [
        Fault("sink", name, "problem", f"sink {name}: {row['warning']}", advice)
        for name, row in status.get("sinks", {}).items()
        if "warning" in row
    ]


class SkippedReadings(NamedTuple):
    readings: int = 0
    reason: str = ""
    """The most frequent reason, as text for users. It begins with "most often" if there are others."""
    are_all: bool = False  # whether the condition has used no reading at all


def skipped_by_condition(heartbeats: Iterable[Mapping[str, int]]) -> dict[str, SkippedReadings]:
    """Return the totals of the conditions that have skipped any readings."""
    counts, used = defaultdict[str, Counter[str]](Counter), set()
    for gauges in heartbeats:
        for key, count in gauges.items():
            if key.startswith(SKIPPED_GAUGE):
                _, reason, name = key.split(":", 2)
                counts[name][reason] += count
            elif key.startswith(USED_GAUGE):
                used.add(key.removeprefix(USED_GAUGE))
    return {
        name: SkippedReadings(one.total(), "most often, " * (len(one) > 1) + one.most_common(1)[0][0], name not in used)
        for name, one in counts.items()
    }


def _skip_warnings(status: Mapping[str, Any]) -> list[Fault]:
    advice = "compare its rule with the attributes of the readings; the log has an example"
    return [
        Fault("condition", name, "problem", f"condition {name} has skipped every reading: {skipped.reason}", advice)
        for name, skipped in skipped_by_condition(row.get("counters", {}) for row in status.get("members", [])).items()
        if skipped.are_all
    ]


def verdict_lines(faults: Sequence[Fault], warnings: Sequence[Fault] = ()) -> list[str]:
    """Describe a verdict for a terminal."""

    def lines(label: str, findings: Sequence[Fault]) -> list[str]:
        return [line for fault in findings for line in (f"{label}: {fault.text}", f"  next: {fault.advice}")]

    return lines("WARNING", warnings) + (lines("UNHEALTHY", faults) or ["healthy"])
