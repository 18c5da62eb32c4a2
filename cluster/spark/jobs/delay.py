"""The `delay` job: latency inside the broker, per minute, exit point and cluster view, and around each resize.

The timestamps come from a connection point and an exit point, so across machines the latency includes their clock skew.

A view change spans from the first release in the new epoch to the last release in an older one. The phase `during` adds
AROUND_S on both sides, and `before` and `after` are the adjacent margins. View changes are grouped into transitions by
the output of `kittiwake transitions --json` if given, and otherwise when they are less than the margin apart.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

import msgspec
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.readings import not_ahead
from cluster.spark.jobs.tables import FinishedTable, Stream, Table

COLUMNS = ("slot", "epoch", "time_accepted", "time_released")
AROUND_S = 1.0
MINUTES = Table("delay_minutes", ("minute", "slot", "epoch"), month_of="minute")
SLOTS = Table("delay_slots", ("slot",))
EPOCHS = Table("delay_epochs", ("epoch",))
TRANSITIONS = Table("delay_transitions", ("number", "phase"))
PHASES = ("before", "during", "after")

SPAN_COLUMNS = (
    "number int, label string, first_epoch bigint, last_epoch bigint, phase string, start timestamp, end timestamp"
)


class EpochSeen(msgspec.Struct, frozen=True):
    """The times of the first and the last publication that the log has for one view of the cluster (epoch)."""

    epoch: int
    first: datetime
    last: datetime


@dataclass(frozen=True, slots=True)
class ClusterChange:
    """One resize or recovery of the cluster, which consists of consecutive view changes."""

    number: int
    label: str
    first_epoch: int
    last_epoch: int
    start: datetime
    end: datetime


def delay_ms() -> Column:
    return (F.unix_micros("time_released") - F.unix_micros("time_accepted")) / 1000


def by(log: DataFrame, *keys: Column | str) -> DataFrame:
    """Return the publication count and the latency (p50, p95, p99, maximum) for each group of `keys`."""
    shares = F.percentile("delay_ms", F.array(F.lit(0.5), F.lit(0.95), F.lit(0.99)))
    grouped = log.withColumn("delay_ms", delay_ms()).groupBy(*keys)
    frame = grouped.agg(
        F.count("delay_ms").alias("publications"), shares.alias("shares"), F.max("delay_ms").alias("max_ms")
    )
    percentiles = [F.col("shares")[place].alias(f"p{share}_ms") for place, share in enumerate((50, 95, 99))]
    kept = [name for name in frame.columns if name not in ("publications", "shares", "max_ms")]
    return frame.select(*kept, "publications", *percentiles, "max_ms")


def minutes(log: DataFrame) -> DataFrame:
    """Return latency percentiles by minute, exit point (slot) and cluster view (epoch). Works on streams too."""
    frame = by(log, F.window("time_released", "1 minute").alias("span"), "slot", "epoch")
    return frame.select(F.col("span.start").alias("minute"), *(name for name in frame.columns if name != "span"))


def epochs_seen(log: DataFrame) -> list[EpochSeen]:
    """Return the cluster view numbers (epochs) in the log, ascending, each with the time span of its rows."""
    rows = (
        log.groupBy("epoch").agg(F.unix_micros(F.min("time_released")), F.unix_micros(F.max("time_released"))).collect()
    )
    return [EpochSeen(epoch, from_us(first), from_us(last)) for epoch, first, last in sorted(map(tuple, rows))]


def from_us(micros: int) -> datetime:
    """Convert Unix microseconds to a naive UTC datetime, as a Spark session in UTC uses."""
    return datetime(1970, 1, 1) + timedelta(microseconds=micros)


def transitions(
    seen: Sequence[EpochSeen], margin_s: float, operations: Sequence[tuple[str, Sequence[int]]] | None = None
) -> list[ClusterChange]:
    """Reconstruct the cluster's resizes from the membership changes seen in the log, in time order.

    `operations` lists each scaling operation's name and epochs. Epochs that are not listed are grouped by time.
    """
    operation_of = {epoch: place for place, (_, epochs) in enumerate(operations or ()) for epoch in epochs}
    changes: list[ClusterChange] = []
    previous_operation: int | None = None
    last_release = seen[0].last if seen else None
    for before, now in itertools.pairwise(seen):
        assert last_release is not None
        end = max(now.first, last_release)
        operation = operation_of.get(now.epoch)  # an index into `operations`, or None if the epoch is not listed
        is_close = bool(changes) and (now.first - changes[-1].end).total_seconds() < margin_s
        if changes and operation == previous_operation and (operation is not None or is_close):
            past = changes.pop()
            step = replace(past, last_epoch=now.epoch, end=max(past.end, end))
        else:
            label = f"view {before.epoch} to {now.epoch}" if operation is None else (operations or ())[operation][0]
            step = ClusterChange(len(changes) + 1, label, before.epoch, now.epoch, now.first, end)
        if operation is None:
            step = replace(step, label=f"view {step.first_epoch} to {now.epoch}")
        changes.append(step)
        previous_operation = operation
        last_release = max(last_release, now.last)
    return changes


def phases(
    changes: Sequence[ClusterChange], margin_s: float
) -> list[tuple[int, str, int, int, str, datetime, datetime]]:
    """Return the time spans before, during and after each resize, as rows of SPAN_COLUMNS. Ends are exclusive."""
    margin, around = timedelta(seconds=margin_s), timedelta(seconds=AROUND_S)
    rows = []
    for one in changes:
        start, end = one.start - around, one.end + around
        for phase, span in zip(PHASES, ((start - margin, start), (start, end), (end, end + margin)), strict=True):
            rows.append((one.number, one.label, one.first_epoch, one.last_epoch, phase, *span))
    return rows


def around_transitions(log: DataFrame, options: JobOptions) -> DataFrame:
    """Return the latency percentiles before, during and after each resize. They are null without publications."""
    spans = phases(transitions(epochs_seen(log), options.margin_s, options.operations), options.margin_s)
    frame = log.sparkSession.createDataFrame(spans, SPAN_COLUMNS)
    keys = ["number", "phase"]
    released = log.select("time_accepted", "time_released")
    within = (F.col("time_released") >= F.col("start")) & (F.col("time_released") < F.col("end"))
    percentiles = by(released.join(F.broadcast(frame.select(*keys, "start", "end")), within), *keys)
    joined = frame.join(percentiles, keys, "left").fillna(0, ["publications"])
    columns = [part.split()[0] for part in SPAN_COLUMNS.split(", ")]
    return joined.select(*columns, "publications", "p50_ms", "p95_ms", "p99_ms", "max_ms")


def batch(log: DataFrame, options: JobOptions) -> list[FinishedTable]:
    log = log.select(*COLUMNS).cache()
    return [
        FinishedTable(MINUTES, minutes(log)),
        FinishedTable(SLOTS, by(log, "slot")),
        FinishedTable(EPOCHS, by(log, "epoch")),
        FinishedTable(TRANSITIONS, around_transitions(log, options)),
    ]


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    """Return a stream that updates the per-minute table. The other tables need a batch run."""
    present = not_ahead(log, "time_released", options.columns.ahead_s)  # a future timestamp would close all windows
    return [Stream(MINUTES, minutes(present.withWatermark("time_released", f"{options.watermark_s} seconds")))]
