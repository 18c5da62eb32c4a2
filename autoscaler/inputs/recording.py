"""The Parquet format of recorded cluster metrics, which lets a scaling policy be replayed against past load.

Each interval has one row for the cluster (`layer` is `cluster`, `slot` is null), followed by one row per slice. Rows
are in time order, and `at_s` is the Unix time at the interval's end. A null means "not reported", never 0.

The cluster's row has the fields of `Signals`, with the sizes in `size_*`, the histograms in `*_counts`, and one list
entry per node in `node_*`. A slice's row has the fields of `SliceSignals`, with the match times in `match_*`. For a
layer with a `load` trigger, the busy fractions hold the load, as the policy saw it.

The schema's metadata holds the format version and the histogram bounds. A reader rejects newer versions and other
bounds, and ignores unknown columns. `actors/broker/storage/recording.py` reads and writes the files.
"""

import itertools
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

import pyarrow as pa

from autoscaler.inputs.signals import (
    BUCKETS,
    DELAY_BOUNDS_MS,
    LAYERS,
    Histogram,
    NodeSignals,
    Signals,
    SliceSignals,
    Spread,
)
from cluster.errors import KittiwakeError, newer_format

VERSION: Final = 5
CLUSTER: Final = "cluster"

SCHEMA: Final = pa.schema(
    [
        pa.field("at_s", pa.float64(), nullable=False),
        pa.field("interval_s", pa.float64(), nullable=False),
        pa.field("layer", pa.string(), nullable=False),
        ("slot", pa.int32()),
        ("transition", pa.bool_()),
        ("epoch", pa.int64()),
        ("placeable", pa.int32()),
        ("cores", pa.float64()),
        ("node_host", pa.list_(pa.string())),
        ("node_cores", pa.list_(pa.float64())),
        ("node_busy", pa.list_(pa.float64())),
        ("node_slices", pa.list_(pa.float64())),
        ("placement_s", pa.float64()),
        ("publications_per_s", pa.float64()),
        ("notifications_per_s", pa.float64()),
        *((f"size_{layer}", pa.int32()) for layer in LAYERS),
        ("delay_counts", pa.list_(pa.int64())),
        ("subscribe_ack_counts", pa.list_(pa.int64())),
        ("useful_share", pa.float64()),
        ("backlog_messages", pa.int64()),
        ("backlog_bytes", pa.int64()),
        ("match_count", pa.int64()),
        ("match_min_ms", pa.float64()),
        ("match_max_ms", pa.float64()),
        ("match_mean_ms", pa.float64()),
        ("subscriptions", pa.int64()),
        ("connections", pa.int64()),
        ("rss_bytes", pa.int64()),
        ("partition", pa.int32()),
        ("changes_per_s", pa.float64()),
        ("divided_per_s", pa.float64()),
        ("mqtt_per_s", pa.float64()),
        ("write_ms", pa.float64()),
        ("process_share", pa.float64()),
        ("rebalancing", pa.bool_()),
        ("publish_ack_counts", pa.list_(pa.int64())),
        ("queue_age_counts", pa.list_(pa.int64())),
    ],
    metadata={"kittiwake.recording": str(VERSION), "kittiwake.delay_bounds_ms": json.dumps(DELAY_BOUNDS_MS)},
)

_OF_NODE: Final = ("host", "cores", "busy", "slices")

LATER: Final = (
    *("cores", "partition", "changes_per_s", "divided_per_s", "process_share"),
    *("mqtt_per_s", "write_ms", "rebalancing", "publish_ack_counts", "queue_age_counts"),
    *(f"node_{name}" for name in _OF_NODE),
)
"""Columns that older recordings may lack."""

_OF_SLICE: Final = (
    "useful_share",
    "backlog_messages",
    "backlog_bytes",
    "publications_per_s",
    "notifications_per_s",
    "subscriptions",
    "connections",
    "rss_bytes",
    "partition",
    "changes_per_s",
    "divided_per_s",
    "mqtt_per_s",
    "write_ms",
    "process_share",
)

Row = dict[str, Any]


class RecordingError(KittiwakeError):
    code = "recording"


def rows_of(at_s: float, signals: Signals) -> Iterator[Row]:
    """Yield the table rows for one metrics interval: one for the cluster, then one per broker process."""
    yield {
        "at_s": at_s,
        "interval_s": signals.interval_s,
        "layer": CLUSTER,
        "transition": signals.transition,
        "epoch": signals.epoch,
        "placeable": signals.placeable,
        "cores": signals.cores,
        **{f"node_{name}": [getattr(node, name) for node in signals.nodes] for name in _OF_NODE},
        "placement_s": signals.placement_s,
        "publications_per_s": signals.publications_per_s,
        "notifications_per_s": signals.notifications_per_s,
        **{f"size_{layer}": signals.sizes[layer] for layer in LAYERS},
        "rebalancing": signals.rebalancing,
        "delay_counts": signals.delay,
        "publish_ack_counts": signals.publish_ack,
        "queue_age_counts": signals.queue_age,
        "subscribe_ack_counts": signals.subscribe_ack,
    }
    for one in signals.slices:
        row: Row = {"at_s": at_s, "interval_s": signals.interval_s, "layer": one.layer, "slot": one.slot}
        row["transition"] = signals.transition
        row.update((name, getattr(one, name)) for name in _OF_SLICE)
        if one.match_ms is not None:
            row["match_count"] = one.match_ms.count
            row["match_min_ms"], row["match_max_ms"] = one.match_ms.min, one.match_ms.max
            row["match_mean_ms"] = one.match_ms.mean
        yield row


def table_of(rows: Iterable[Row]) -> pa.Table:
    return pa.Table.from_pylist(list(rows), schema=SCHEMA)


def check_schema(schema: pa.Schema, name: str) -> None:
    """Raise RecordingError if the schema is not that of a supported recording. `name` identifies the file."""
    metadata = {key.decode(): value.decode() for key, value in (schema.metadata or {}).items()}
    version = metadata.get("kittiwake.recording")
    if version is None:
        raise RecordingError(f"{name} is not a recording of signals: its schema has no `kittiwake.recording`")
    if version not in map(str, range(1, VERSION + 1)):
        raise RecordingError(f"{name}: {newer_format(version, VERSION)}")
    if metadata.get("kittiwake.delay_bounds_ms") != json.dumps(DELAY_BOUNDS_MS):
        raise RecordingError(f"{name} has histogram bounds that this version does not support")
    for field in SCHEMA:
        place = schema.get_field_index(field.name)
        if place < 0 and field.name in LATER:
            continue
        if place < 0:
            raise RecordingError(f"{name} has no column {field.name}")
        if schema.field(place).type != field.type:
            raise RecordingError(f"{name}: {field.name} is {schema.field(place).type}, expected {field.type}")


def intervals_of(rows: Iterable[Row], name: str) -> Iterator[tuple[float, Signals]]:
    """Group a recording's rows into (Unix time, metrics) pairs. Raises RecordingError if they are inconsistent."""
    last = float("-inf")
    for at_s, group in itertools.groupby(rows, key=lambda row: row["at_s"]):
        if at_s is None or at_s <= last:
            raise RecordingError(f"{name}: {at_s} after {last}, the rows are not in time order")
        last = at_s
        cluster, *slice_rows = group
        if cluster["layer"] != CLUSTER or any(part["layer"] not in LAYERS for part in slice_rows):
            raise RecordingError(f"{name}: at {at_s} the cluster's row does not come first, followed by slices")
        sizes = {layer: cluster[f"size_{layer}"] for layer in LAYERS}
        if any(count is None or count < 1 for count in sizes.values()):
            raise RecordingError(f"{name}: at {at_s} a layer has no size")
        if not (cluster["interval_s"] or 0.0) > 0:
            raise RecordingError(f"{name}: at {at_s} the interval is {cluster['interval_s']} s long")
        yield (
            at_s,
            Signals(
                interval_s=cluster["interval_s"],
                epoch=cluster["epoch"] or 0,
                sizes=sizes,
                transition=bool(cluster["transition"]),
                rebalancing=bool(cluster.get("rebalancing")),
                placeable=cluster["placeable"],
                cores=cluster.get("cores"),
                nodes=tuple(_nodes(cluster, name, at_s)),
                publications_per_s=cluster["publications_per_s"],
                notifications_per_s=cluster["notifications_per_s"],
                delay=_histogram(cluster["delay_counts"], name, at_s),
                publish_ack=_histogram(cluster.get("publish_ack_counts"), name, at_s),
                queue_age=_histogram(cluster.get("queue_age_counts"), name, at_s),
                subscribe_ack=_histogram(cluster["subscribe_ack_counts"], name, at_s),
                placement_s=cluster["placement_s"],
                slices=tuple(_slice(part, name, at_s) for part in slice_rows),
            ),
        )


def _nodes(row: Row, name: str, at_s: float) -> Iterator[NodeSignals]:
    columns = [row.get(f"node_{one}") or [] for one in _OF_NODE]
    if len(set(map(len, columns))) > 1 or None in (*columns[0], *columns[1]):
        raise RecordingError(f"{name}: at {at_s} a node's host, cores, busy or slices are missing")
    for values in zip(*columns, strict=True):
        yield NodeSignals(**dict(zip(_OF_NODE, values, strict=True)))


def _slice(row: Row, name: str, at_s: float) -> SliceSignals:
    if row["slot"] is None:
        raise RecordingError(f"{name}: at {at_s} a {row['layer']} has no slot")
    match = None
    if row["match_count"] is not None:
        times = row["match_min_ms"], row["match_max_ms"], row["match_mean_ms"]
        if None in times:
            raise RecordingError(f"{name}: at {at_s} {row['layer']} {row['slot']} has incomplete match times")
        match = Spread(row["match_count"], *times)
    values = {field: row.get(field) for field in _OF_SLICE}
    return SliceSignals(layer=row["layer"], slot=row["slot"], match_ms=match, **values)


def _histogram(counts: list[int] | None, name: str, at_s: float) -> Histogram | None:
    if counts is None:
        return None
    if len(counts) != BUCKETS:
        raise RecordingError(f"{name}: at {at_s} a histogram of {len(counts)} buckets, expected {BUCKETS}")
    return tuple(counts)
