"""The `interest` job: statistics on what subscribers match, for sizing a cluster and for pricing.

    interest_subscriptions  matches and selectivity per subscription
    interest_clients        notifications per client
    interest_attributes     publications and matches per attribute and type
    interest_overlap        how often two subscriptions match the same publication
    interest_ranges         matches per decile of each numeric attribute
    interest.json           the `Summary`

The log lacks subscriptions that never matched, and by default also publications that matched nothing. Pass
`open_subscriptions` and `publications` in the options to account for them.

Streaming updates everything except overlap and ranges. `interest_sums` keeps the last batch's sums separate from the
earlier total, so that a replayed batch is counted once.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import reduce
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.tables import PART, FinishedTable, Stream, Table, read, replace_file

SUBSCRIPTIONS = Table("interest_subscriptions", ("subscription",))
CLIENTS = Table("interest_clients", ("client",))
ATTRIBUTES = Table("interest_attributes", ("attribute", "type"))
OVERLAP = Table("interest_overlap", ("first", "second"))
RANGES = Table("interest_ranges", ("attribute", "low"))
SUMS = Table("interest_sums", ("kind", "name", "batch"))
SUMMARY = "interest.json"

MAPS = {"numbers": "float", "integers": "int", "strings": "string", "flags": "bool"}
COLUMNS = ("time_accepted", "subscriptions", "clients", "nulls", *MAPS)
SUM_COLUMNS = ("kind", "name", "publications", "matches")
CLIENT_BITS = 20
"""A subscription id is the client number shifted left by this many bits, plus the client's subscription number."""
PARTS = 10  # the number of quantile ranges per attribute


class Spread(msgspec.Struct, frozen=True):
    """The distribution of the number of matching subscriptions per publication."""

    mean: float
    p50: int
    p95: int
    max: int


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """A summary of the workload, from which the autoscaler can estimate matching costs before it has measured any."""

    since: datetime
    """When the broker accepted the log's earliest publication, in UTC."""
    until: datetime
    seconds: float
    log_holds: str
    """Whether the log contains "all" publications or only the "matched" ones."""
    publications: int
    publications_per_second: float
    publications_per_second_peak: float
    """Publications per second in the busiest minute."""
    matched_share: float
    matches_per_publication: Spread
    notifications_per_publication: float
    bytes_per_publication: float
    """Estimated mean size of the attributes in MessagePack, without framing."""
    subscriptions_seen: int
    """Number of subscriptions that matched at least once."""
    subscriptions_open: int | None
    """The total number of open subscriptions, or None unless it was given in the job's options."""
    share_never_matched: float | None
    clients_seen: int


def sums(log: DataFrame) -> DataFrame:
    """Aggregate the log into additive counters, as rows of (kind, name, publications, matches).

    The kinds are minute, spread (named by the match count), subscription, client, each attribute type, and total. A
    total's value is in `matches`; the totals first_us and last_us are a minimum and a maximum instead of sums.
    For example, ("spread", "3", 10, 30) means that 10 publications had 3 matches each. `n` is a row's match count.
    """
    micros = F.unix_micros("time_accepted")
    row = log.select("*", F.size("subscriptions").cast("long").alias("n"), micros.alias("us"))
    minute = (F.col("us") / 60_000_000).cast("long").cast("string")
    lists = [
        _named("minute", F.array(minute)),
        _named("spread", F.array(F.col("n").cast("string"))),
        _named("subscription", F.col("subscriptions").cast("array<string>")),
        _named("client", F.col("clients")),
        *(_named(kind, F.map_keys(each)) for each, kind in MAPS.items()),
    ]
    counted = row.select("n", F.explode(F.concat(*lists)).alias("one")).groupBy("one.kind", "one.name")
    totals = row.agg(
        F.count("n").alias("all"),
        F.count_if(F.col("n") > 0).alias("matched"),
        F.coalesce(F.sum(F.size("clients")), F.lit(0)).cast("long").alias("notifications"),
        F.coalesce(F.sum(_estimated_bytes()), F.lit(0)).cast("long").alias("bytes"),
        F.min("us").alias("first_us"),
        F.max("us").alias("last_us"),
    )
    names = ("all", "matched", "notifications", "bytes", "first_us", "last_us")
    pairs = F.explode(F.array(*(F.struct(F.lit(name).alias("name"), F.col(name).alias("matches")) for name in names)))
    total = totals.select(pairs.alias("one")).select(
        F.lit("total").alias("kind"), "one.name", F.lit(0).cast("long").alias("publications"), "one.matches"
    )
    both = counted.agg(F.count("n").alias("publications"), F.sum("n").alias("matches"))
    return both.unionByName(total.where(F.col("matches").isNotNull()))


def subscriptions(counted: DataFrame, publications: int) -> DataFrame:
    number = F.col("name").cast("long")
    return counted.where(F.col("kind") == "subscription").select(
        number.alias("subscription"),
        F.shiftright(number, CLIENT_BITS).alias("client_number"),
        F.col("publications").alias("matches"),
        (F.col("publications") / F.lit(max(publications, 1))).alias("selectivity"),
    )


def clients(counted: DataFrame, publications: int) -> DataFrame:
    return counted.where(F.col("kind") == "client").select(
        F.col("name").alias("client"),
        F.col("publications").alias("notifications"),
        (F.col("publications") / F.lit(max(publications, 1))).alias("share"),
    )


def attributes(counted: DataFrame) -> DataFrame:
    return counted.where(F.col("kind").isin(*MAPS.values())).select(
        F.col("name").alias("attribute"),
        F.col("kind").alias("type"),
        "publications",
        "matches",
        (F.col("matches") / F.col("publications")).alias("matches_per_publication"),
    )


def overlap(log: DataFrame, counted: DataFrame, most: int) -> DataFrame:
    """Count how often each pair of subscriptions matched the same publication.

    Only the `most` subscriptions with the most matches are compared. Publications with the same set of matches are
    aggregated before the pairs are generated.
    """
    chosen = counted.where(F.col("kind") == "subscription").select(
        F.col("name").cast("long").alias("subscription"), F.col("publications").alias("own")
    )
    top = chosen.orderBy(F.desc("own"), "subscription").limit(most).cache()
    numbers = F.array(*(F.lit(row["subscription"]).cast("long") for row in top.select("subscription").collect()))
    kept = F.array_sort(F.array_intersect("subscriptions", numbers))
    sets = (
        log.select(kept.alias("these")).where(F.size("these") > 1).groupBy("these").agg(F.count("these").alias("times"))
    )
    firsts = sets.select("these", "times", F.explode("these").alias("first"))
    pairs = firsts.select("first", "times", F.explode("these").alias("second")).where(F.col("first") < F.col("second"))
    both = pairs.groupBy("first", "second").agg(F.sum("times").alias("both"))
    of_first = top.select(F.col("subscription").alias("first"), F.col("own").alias("a"))
    of_second = top.select(F.col("subscription").alias("second"), F.col("own").alias("b"))
    joined = both.join(of_first, "first").join(of_second, "second")
    return joined.select(
        *("first", "second", "both"),
        (F.col("both") / (F.col("a") + F.col("b") - F.col("both"))).alias("jaccard"),
        (F.col("both") / F.least("a", "b")).alias("of_smaller"),
    )


def ranges(log: DataFrame) -> DataFrame:
    """Split each numeric attribute into PARTS quantile ranges, and count the publications and matches in each.

    A range includes `low` and excludes `high`, except the last. Repeated values result in fewer ranges.
    """
    both = F.map_concat("numbers", F.transform_values("integers", lambda _, value: value.cast("double")))
    values = log.select(F.size("subscriptions").alias("n"), F.explode(both).alias("attribute", "value"))
    shares = [part / PARTS for part in range(PARTS + 1)]
    edges = values.groupBy("attribute").agg(F.percentile_approx("value", shares, 10_000).alias("edges"))
    edges = edges.select("attribute", F.array_distinct("edges").alias("edges"))
    last = F.size("edges") - 1
    below = F.size(F.filter("edges", lambda edge: edge <= F.col("value")))
    place = F.greatest(F.lit(1), F.least(below, last))
    placed = values.join(F.broadcast(edges), "attribute").select(
        "attribute",
        "n",
        F.get("edges", place - 1).alias("low"),
        F.coalesce(F.get("edges", place), F.get("edges", place - 1)).alias("high"),
    )
    return placed.groupBy("attribute", "low", "high").agg(
        F.count("n").alias("publications"),
        F.sum("n").alias("matches"),
        F.avg("n").alias("matches_per_publication"),
    )


def summary(counted: list[tuple[str, str, int, int]], options: JobOptions) -> Summary | None:
    """Compute the workload summary from rows of SUM_COLUMNS, or return None if the log is empty."""
    total = {name: matches for kind, name, _, matches in counted if kind == "total"}
    if not total.get("all"):
        return None
    subscriptions_seen = sum(kind == "subscription" for kind, *_ in counted)
    spread = sorted((int(name), publications) for kind, name, publications, _ in counted if kind == "spread")
    has_unmatched = total["matched"] < total["all"]
    published = max(options.publications or 0, total["all"])
    unmatched = published - total["all"]
    if unmatched:
        spread = sorted([*spread, (0, unmatched)])
    seconds = (total["last_us"] - total["first_us"]) / 1e6
    scale = published / total["all"]  # extrapolates from the logged publications to all
    peak = max(publications for kind, _, publications, _ in counted if kind == "minute") / min(60.0, max(seconds, 1.0))
    matches = sum(count * publications for count, publications in spread)
    opened = options.open_subscriptions
    return Summary(
        since=datetime.fromtimestamp(total["first_us"] / 1e6, UTC),
        until=datetime.fromtimestamp(total["last_us"] / 1e6, UTC),
        seconds=seconds,
        log_holds="all" if has_unmatched else "matched",
        publications=published,
        publications_per_second=published / max(seconds, 1.0),
        publications_per_second_peak=scale * peak,
        matched_share=total["matched"] / published,
        matches_per_publication=Spread(
            mean=matches / published,
            p50=weighted_quantile(spread, 0.5),
            p95=weighted_quantile(spread, 0.95),
            max=max(count for count, _ in spread),
        ),
        notifications_per_publication=total["notifications"] / published,
        bytes_per_publication=total["bytes"] / total["all"],
        subscriptions_seen=subscriptions_seen,
        subscriptions_open=opened,
        share_never_matched=None if not opened else max(0.0, 1 - subscriptions_seen / opened),
        clients_seen=sum(kind == "client" for kind, *_ in counted),
    )


def batch(log: DataFrame, options: JobOptions) -> list[FinishedTable]:
    """Return the job's tables. The caller then writes the summary with `write_summary`."""
    log = log.select(*COLUMNS).persist(StorageLevel.DISK_ONLY)
    counted = sums(log).cache()
    published = max(_count_publications(counted), options.publications or 0)
    return [
        FinishedTable(SUBSCRIPTIONS, subscriptions(counted, published)),
        FinishedTable(CLIENTS, clients(counted, published)),
        FinishedTable(ATTRIBUTES, attributes(counted)),
        FinishedTable(OVERLAP, overlap(log, counted, options.pairs_of)),
        FinishedTable(RANGES, ranges(log)),
        FinishedTable(SUMS, counted.select(F.lit(-1).cast("long").alias("batch"), *SUM_COLUMNS)),  # no micro-batch
    ]


def follow(log: DataFrame, options: JobOptions) -> list[Stream]:
    """Return a stream that updates the subscription, client and attribute tables and the summary."""

    def on_frame(rows: DataFrame, number: int, folder: Path) -> None:
        fresh = sums(rows).toArrow()
        folded = fold(read(folder, SUMS), fresh, number)
        replace_file(folder / SUMS.name / PART, folded)
        whole = add_up(folded)
        counted = rows.sparkSession.createDataFrame(whole)
        published = max(_count_publications(counted), options.publications or 0)
        for table, frame in (
            (SUBSCRIPTIONS, subscriptions(counted, published)),
            (CLIENTS, clients(counted, published)),
            (ATTRIBUTES, attributes(counted)),
        ):
            replace_file(folder / table.name / PART, frame.orderBy(*table.keys).toArrow())
        write_summary(folder, options)

    return [Stream(SUMS, log, mode="append", on_frame=on_frame)]


def fold(before: pa.Table | None, fresh: pa.Table, number: int) -> pa.Table:
    """Add a micro-batch's counters to the stored ones, idempotently.

    The batch is stored under `number`, and all earlier batches are summed under `number - 1`.
    """
    fresh = fresh.select(list(SUM_COLUMNS))
    latest = fresh.append_column("batch", pa.array([number] * len(fresh), pa.int64()))
    if before is None:
        return latest
    earlier = add_up(before.filter(pc.less(before["batch"], number)))
    past = earlier.append_column("batch", pa.array([number - 1] * len(earlier), pa.int64()))
    return pa.concat_tables([past, latest.cast(past.schema)])


def add_up(parts: pa.Table) -> pa.Table:
    """Sum the counters of all batches into one row per kind and name."""
    grouped = parts.group_by(["kind", "name"]).aggregate(
        [("publications", "sum"), ("matches", "sum"), ("matches", "min"), ("matches", "max")]
    )
    is_total = pc.equal(grouped["kind"], "total")
    matches = pc.if_else(
        pc.and_(is_total, pc.equal(grouped["name"], "first_us")), grouped["matches_min"], grouped["matches_sum"]
    )
    matches = pc.if_else(pc.and_(is_total, pc.equal(grouped["name"], "last_us")), grouped["matches_max"], matches)
    columns = [grouped["kind"], grouped["name"], grouped["publications_sum"], matches]
    return pa.table(columns, names=["kind", "name", "publications", "matches"])


def write_summary(folder: Path, options: JobOptions) -> Summary | None:
    """Write and return the summary of the counters stored in `folder`. Returns None if the log was empty."""
    parts = read(folder, SUMS)
    if parts is None:
        return None
    found = summary([tuple(row.values()) for row in add_up(parts).to_pylist()], options)
    if found is not None:
        aside = folder / f"_{SUMMARY}.new"
        aside.write_bytes(msgspec.json.format(msgspec.json.encode(found), indent=2) + b"\n")
        aside.replace(folder / SUMMARY)
    return found


def _count_publications(counted: DataFrame) -> int:
    found = counted.where((F.col("kind") == "total") & (F.col("name") == "all")).select("matches").first()
    return 0 if found is None else int(found[0])


def _named(kind: str, names: Column) -> Column:
    return F.transform(names, lambda name: F.struct(F.lit(kind).alias("kind"), name.alias("name")))


def _estimated_bytes() -> Column:
    """Estimate a publication's size in MessagePack: 9 bytes per number, and 1 byte of overhead per string."""
    names: list[Column] = [
        F.aggregate(F.map_keys(each), F.lit(0), lambda total, name: total + F.octet_length(name) + 1) for each in MAPS
    ]
    texts = F.aggregate(F.map_values("strings"), F.lit(0), lambda total, text: total + F.octet_length(text) + 1)
    plain = 9 * (F.size("numbers") + F.size("integers")) + F.size("flags") + F.size("nulls")
    return reduce(lambda left, right: left + right, [*names, texts, plain])


def weighted_quantile[Value](spread: Sequence[tuple[Value, int]], share: float) -> Value:
    """Return a quantile of sorted (value, publications) pairs."""
    remaining = share * sum(publications for _, publications in spread)
    for value, publications in spread:
        remaining -= publications
        if remaining <= 0:
            return value
    return spread[-1][0]
