"""Builds the data of the console's Cluster and Size screens from the coordinator's documents, without I/O."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from actors.broker.monitoring.status_text import (
    OVERLOADED,
    change_of,
    grid_change,
    grid_words,
    phases,
    reason_of,
    shared_processes,
    use_of,
    worker_uses,
)
from actors.services.web.console.rates import WINDOW_S, Rates, Totals, rates_of, totals_of
from cluster.health.verdict import faults_in, latency_caveat, warnings_in
from cluster.helpers.quantities import duration_text, plural
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, MATCHER
from cluster.messages.documents import ClientList, ClusterStatus, Document, MatcherGrid, OperationStatus

LOSSES: Final = {
    "dropped_oldest": "Notifications dropped from a full queue (drop_oldest)",
    "dropped_newest": "Notifications dropped at a full queue (drop_newest)",
    "dropped_quota": "Notifications beyond a durable session's quota",
    "dead_letters": "Notifications given up after too many deliveries",
    "slow_disconnected": "Clients disconnected for being too slow",
    "rejected": "Publications refused as malformed or not permitted",
    "abandoned": "Unacknowledged publications abandoned in a crash",
    "output_lost": "Rows of the matched output not written, as the disk was full",
}
"""Labels for the counters of lost data. Drops by `latest_per_key` are no loss, because the subscriber chose them."""
FAILING: Final = ("retrying", "paused", "failed", "down")
"""The states of a sink that does not deliver."""
RECENT_S: Final = 60
SLICES_SHOWN: Final = 12
CHANGES_SHOWN: Final = 20


class LoadSample(NamedTuple):
    """A sample of the cluster's load and size. Its values are empty if the coordinator did not respond."""

    at_s: float
    publications_per_s: float | None
    notifications_per_s: float | None
    slices: Counter[str]
    """Number of broker processes in each layer."""
    use: dict[str, float | None]
    """Utilisation of the busiest process in each layer."""
    losses: Counter[tuple[str, int, int]]
    """The data loss counters, keyed by counter name, slot and incarnation."""
    incarnations: dict[int, int | None]
    """Maps each connection point's slot to its incarnation, or to None while it is starting."""
    grid: MatcherGrid | None = None
    """The matchers' layout: how many partitions of the subscriptions, and how many copies of each."""
    totals: Totals | None = None
    workers: tuple[float, ...] = ()
    """The utilisation of each worker."""


def sample_of(status: ClusterStatus | None, at_s: float, earlier: Sequence[LoadSample] = ()) -> LoadSample:
    """Return a sample of a status document, whose rates are averaged since the last few `earlier` samples."""
    if status is None:
        return LoadSample(at_s, None, None, Counter(), {}, Counter(), {})
    layers, rates = status["measures"]["layers"], _rates(status, at_s, earlier)
    connection_points = [member for member in status["members"] if member["layer"] == CONNECTION_POINT]
    losses = {
        (name, member["slot"], member["incarnation"]): count
        for member in status["members"]
        for name, count in member.get("counters", {}).items()
        # Other layers also count rejected publications, which would be counted twice.
        if count and name in LOSSES and (member["layer"] == CONNECTION_POINT or name == "output_lost")
    }
    return LoadSample(
        at_s=at_s,
        publications_per_s=rates.publications,
        notifications_per_s=rates.notifications,
        slices=Counter(member["layer"] for member in status["members"]),
        use={layer: measures["useful_share_max"] for layer, measures in layers.items()},
        losses=Counter(losses),
        incarnations={one["slot"]: one.get("incarnation") for one in connection_points},
        grid=status.get("matcher_grid"),
        totals=totals_of(status),
        workers=tuple(worker_uses(status).values()),
    )


def _rates(status: ClusterStatus, now_s: float, samples: Sequence[LoadSample]) -> Rates:
    window: list[Totals] = []
    for sample in reversed(samples):
        window.insert(0, sample.totals or {})
        if sample.at_s <= now_s - WINDOW_S:
            break
    return rates_of(status, window)


def cluster_screen(
    status: ClusterStatus, clients: ClientList | None, samples: Sequence[LoadSample], now_s: float
) -> Document:
    """Return the data for the console's Cluster screen. `clients` is from `Admin.clients`, or None if that failed."""
    now, measures = sample_of(status, now_s, samples), status["measures"]
    rates = _rates(status, now_s, samples)
    earlier = next((one for one in samples if one.slices and one.at_s >= now_s - RECENT_S), now)
    total, recent = _by_reason(now.losses), _by_reason(now.losses - earlier.losses)
    warnings = [*_slice_findings(status), *_restart_findings(earlier, now), *_client_findings(clients, recent)]
    return {
        "findings": [*_verdict_findings(status), *warnings],
        "publications_per_s": now.publications_per_s,
        "notifications_per_s": now.notifications_per_s,
        "delay_ms": measures["notification_delay_ms"],
        "latency_caveat": latency_caveat(status),
        "clients": status["sessions"],
        "durable_sessions": status["durable_sessions"],
        "books": measures["books"],
        "layers": [_layer(layer, status, rates) for layer in DATA_LAYERS],
        "workers": sorted(worker_uses(status).items()),
        "service_loads": status.get("service_loads", {}),
        "losses": [{"what": LOSSES[name], "total": count, "recent": recent[name]} for name, count in total.items()],
        "operation": None if status["operation"] is None else _operation(status["operation"]),
    }


def size_screen(
    samples: Sequence[LoadSample], explained: Document | None, operations: Sequence[OperationStatus]
) -> Document:
    """Return the data for the console's Size screen. `explained` is the autoscaler's explanation, if there is one."""
    entries = [] if explained is None else explained["decisions"]
    reasons = {one["layer"]: one for one in entries[-1]["decision"]["layers"]} if entries else {}
    notable = [one for one in entries if one["decision"]["targets"] or one["decision"]["notes"] or one is entries[-1]]

    def card(layer: str, slices: list[int | None], use: list[float | None]) -> Document:
        why = {key: reasons.get(layer, {}).get(key, "") for key in ("why_not_more", "why_not_less")}
        return {"layer": layer, "slices": slices, "use": use, **why}

    counts = [len(one.workers) if one.slices else None for one in samples]
    workers = card("worker", counts, [max(one.workers, default=None) for one in samples])
    return {
        "times": [round(one.at_s, 1) for one in samples],
        "publications_per_s": [one.publications_per_s for one in samples],
        "notifications_per_s": [one.notifications_per_s for one in samples],
        "layers": [
            card(layer, [one.slices.get(layer) for one in samples], [one.use.get(layer) for one in samples])
            for layer in DATA_LAYERS
        ],
        "workers": workers if "worker" in reasons or any(len(one.workers) > 1 for one in samples) else None,
        "grid": next((one.grid for one in reversed(samples) if one.grid is not None), None),
        "autoscaler": explained and {name: explained[name] for name in ("policy", "mode", "paused", "trouble")},
        "decisions": [_decision(entry) for entry in reversed(notable[-CHANGES_SHOWN:])],
        "operations": [_operation(operation) for operation in reversed(operations[-CHANGES_SHOWN:])],
    }


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:].rstrip('.')}."


def _by_reason(losses: Counter[tuple[str, int, int]]) -> Counter[str]:
    sums: Counter[str] = Counter()
    for (name, _, _), count in losses.items():
        sums[name] += count
    return sums


def _verdict_findings(status: ClusterStatus) -> Iterator[Document]:
    """Yield the health verdict's faults and warnings, then a warning for each failing sink that is not yet a fault."""
    faults, sinks = faults_in(status), status.get("sinks", {})
    letters = sum(one.get("counters", {}).get("dead_letters", 0) for one in status["members"])
    are_of_sinks = letters <= sum(row.get("dead_letters", 0) for row in sinks.values())
    has_sink_loss = any(one.kind == "sink" and one.cause == "lost" for one in faults)
    for fault in faults:
        if (fault.kind, fault.name) == ("broker", "dead_letters") and are_of_sinks and has_sink_loss:
            continue  # the sinks' own faults report the same letters
        if fault.kind == "sink":  # the Sinks screen replaces the commands of the advice
            yield {"level": "bad", "text": _sentence(fault.text), "see": "sinks"}
        else:
            see = {"see": "alarms"} if fault.kind == "condition" else {}
            yield {"level": "bad", "text": f"{_sentence(fault.text)} Next: {fault.advice}.", **see}
    for warning in warnings_in(status):
        yield {"level": "warn", "text": f"{_sentence(warning.text)} Next: {warning.advice}."}
    reported = {one.name for one in faults if one.kind == "sink" and one.cause != "lost"}
    for name, row in sinks.items():
        if row["state"] in FAILING and name not in reported:
            yield {"level": "warn", "text": _sentence(f"sink {name} does not deliver: {row['error']}"), "see": "sinks"}


def _slice_findings(status: ClusterStatus) -> Iterator[Document]:
    recovery = status["recovery"]
    if recovery is not None:
        replaced = ", ".join(recovery["replaced"]).replace("_", " ") or "the coordinator"
        phase = f"phase {recovery['phase']}, {duration_text(recovery['for_ms'] / 1000)} so far"
        yield {"level": "warn", "text": f"Deliveries wait while {replaced} is replaced ({phase})."}
        for name, trouble in recovery["troubles"].items():
            yield {"level": "warn", "text": f"{name.replace('_', ' ').capitalize()}: {trouble}"}
    for layer in DATA_LAYERS:
        words = layer.replace("_", " ")
        use = status["measures"]["layers"][layer]["useful_share_max"] or 0
        if use > OVERLOADED:
            yield {"level": "warn", "text": f"The busiest {words} works {use:.0%} of the time.", "see": "size"}
    if (use := max(map(use_of, shared_processes(status)), default=0)) > OVERLOADED:
        process = "busiest worker" if status.get("workers", 0) > 1 else "shared process"
        yield {"level": "warn", "text": f"The {process} works {use:.0%} of the time.", "see": "size"}


def _restart_findings(earlier: LoadSample, now: LoadSample) -> Iterator[Document]:
    """Warn of each connection point that restarted between two samples, because no counter records what that loses."""
    for slot, incarnation in earlier.incarnations.items():
        if incarnation is not None and now.incarnations.get(slot) not in (None, incarnation):
            missed = "Its clients without a durable session have missed what came meanwhile."
            yield {"level": "warn", "text": f"Connection point {slot} was restarted in the last minute. {missed}"}


def _client_findings(clients: ClientList | None, losses: Counter[str]) -> Iterator[Document]:
    if clients is None:
        yield {"level": "warn", "text": "A connection point does not answer when it is asked for its clients."}
    elif holding := clients["holding"]:
        text = f"Publishers are held up by {plural(holding, 'client')} with a full queue."
        yield {"level": "warn", "text": text, "see": "clients"}
    elif behind := clients["behind"]:
        yield {"level": "warn", "text": f"Notifications queue up for {plural(behind, 'client')}.", "see": "clients"}
    for name, count in losses.items():
        if name == "dead_letters":
            continue  # the verdict reports them, until they have been resent
        see = {"see": "clients?order=dropped"} if name.startswith("dropped") else {}
        yield {"level": "warn", "text": f"{LOSSES[name]}: {count:,} in the last minute.", **see}


def _layer(layer: str, status: ClusterStatus, rates: Rates) -> Document:
    """Summarise a layer and up to SLICES_SHOWN of its slices, preferring those that do not serve, then the busiest."""
    slices = [
        {
            "slot": member["slot"],
            "state": member["state"],
            "partition": member.get("partition"),
            "shared_process": member.get("shared_process"),
            "worker": member.get("worker"),
            "subscriptions": member.get("counters", {}).get("subscriptions"),
            "clients": member.get("counters", {}).get("sessions"),
            "forwarded": member.get("counters", {}).get("forwarded_clients"),
            **member.get("measures", {}),
            "publications_per_s": rates.slices.get((layer, member["slot"])),
        }
        for member in status["members"]
        if member["layer"] == layer
    ]
    grid = status.get("matcher_grid")
    slices.sort(key=lambda one: (one["state"] == "serving", -(one.get("useful_share") or 0)))
    return {
        "layer": layer,
        "count": len(slices),
        "grid": grid_words(grid) if layer == MATCHER and grid else None,
        "backlog": status["measures"]["layers"][layer]["backlog_messages"],
        "slices": sorted(slices[:SLICES_SHOWN], key=lambda one: one["slot"]),
    }


def _operation(operation: OperationStatus) -> Document:
    former, wanted = operation["former"], operation["wanted"]
    before, after = (
        MatcherGrid(partitions=len(slots.get(MATCHER, ())) // copies, copies=copies)
        for slots, copies in ((former, operation.get("former_copies", 1)), (wanted, operation.get("copies", 1)))
    )
    grids = {MATCHER: grid_change(before, after, "→")}
    resized = [
        f"{layer.replace('_', ' ')}s {len(former[layer])} → {len(wanted[layer])}{grids.get(layer, '')}"
        for layer in former
        if len(former[layer]) != len(wanted[layer]) or grids.get(layer)
    ]
    kept: Final = ("number", "state", "groups_moved", "groups_minimum", "entries", "duration_ms")
    return {
        "what": (", ".join(resized) or change_of(operation)).capitalize(),
        "reason": reason_of(operation) or None,
        "phases_ms": list(phases(operation).items()),
        **{name: operation[name] for name in kept},
    }


def _resize_reason(layer: Document) -> str:
    shapes = [stage["reason"] for stage in layer["stages"] if stage["name"] == "grid" and stage["blocked"] is None]
    return str(shapes[0] if shapes else layer["why_not_less" if layer["target"] > layer["size"] else "why_not_more"])


def _decision(entry: Document) -> Document:
    decision = entry["decision"]
    changed = [one for one in decision["layers"] if one["layer"] in decision["targets"]]
    if changed:
        text = ", ".join(
            f"{one['layer'].replace('_', ' ')}s {one['size']} → {one['target']}"
            + grid_change(one.get("grid"), one.get("target_grid"), "→")
            for one in changed
        )
    else:
        text = f"no change: {decision['held']}" if decision["held"] else "all sizes stay"
    because = [_resize_reason(one) for one in changed]
    return {
        "at_s": entry["since_s"],
        "what": text.capitalize(),
        "outcome": entry["outcome"],
        "reasons": [reason for reason in (*because, entry["reason"], *decision["notes"]) if reason],
    }
