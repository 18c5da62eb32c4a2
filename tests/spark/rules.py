"""Rules of subscriptions against Spark: the same readings give the same top ten, means and exceedances.

    uv run --dev python -m tests.spark.rules FOLDER_WITH_MADRID_2017

A durable client subscribes to rules that use event time. During the replay, matchers scale from 1 to 3 and back, and
one slice of each layer crashes. All slices share one event loop but use real sockets and files. Spark then computes the
same results from the matched output. Days are in UTC. The exit status is 1 if anything differs.

With `--divided`, the rules by station are conditions, and the connection points scale instead: from 1 to 3, and to 2.
"""

import argparse
import asyncio
import itertools
import math
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from pyspark.sql import Window
from pyspark.sql import functions as F

from cluster import connect
from cluster.config import ClientPort, Config, FoldingSettings, OutputSettings
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.readings import open_readings
from cluster.readings.limits import Limit, Limits
from cluster.readings.reading import ReadingColumns
from cluster.spark import read, session
from cluster.spark.jobs import exceedances, topk
from cluster.spark.jobs.readings import COLUMNS, station_readings
from tests.support.brokers.shells import PATIENT, Sockets
from tests.support.waiting import deadline

DAY_S = 86_400
LAST = "end of the replay"
"""The station name of two sentinel readings that end the replay. They trigger every rule."""
DIVIDED = ("daily means", "sliding means", "alarms")


class Comparison(NamedTuple):
    """The number of results from the rule, the number from Spark, and the number that are missing or differ."""

    rule: int
    spark: int
    different: int


def rules(limit):
    means = "mean(value), count(value) as count"
    return {
        "top ten": "exists value then top 10 by value desc within 1d per quantity at time",
        "daily means": f"exists value or exists end then show {means} every 1d per station, quantity at time",
        "sliding means": f"quantity == 'no2' then show {means} within 1d every 1h per station, quantity at time",
        "exceedances": f"exists no2 then only no2 > {limit} at time",
        "alarms": f"exists no2 then when no2 > {limit} per station at time",
    }


def days_of(source):
    """Yield (midnight, the readings of the day that ends then), copying each measurement to `value`.

    The sort order makes ties agree: Spark prefers the first station by name, and a rule prefers the latest reading.
    """
    for day, found in itertools.groupby(source, lambda one: math.ceil(one["time"] / DAY_S)):
        by_station = sorted(found, key=lambda one: one["station"], reverse=True)
        by_time = sorted(by_station, key=lambda one: one["time"])
        yield day * DAY_S, [{**one, "value": one[one["quantity"]]} for one in by_time]


async def collect(subscription, *, is_divided):
    """Return a rule's results up to the end of the replay, skipping redelivered duplicates."""
    told, numbers, times = [], {}, {}
    async for one in subscription:
        part = one.instance if is_divided else None  # each part numbers its own results
        last = numbers.get(part, one.number - 1 if is_divided else 0)
        if one.redelivered and one.number <= last:
            continue
        assert one.number == last + 1, f"result {one.number} follows {last}"
        assert not is_divided or one.at >= times.get(one.per, 0), f"a result of {one.per} is out of order"
        numbers[part], times[one.per] = one.number, one.at
        if one.attributes.get("station") == LAST or one.per == (LAST, "no2"):
            break
        told.append(one)
    await subscription.close()
    assert not is_divided or len(numbers) >= 3, "the condition was not divided"
    return told


async def spread(cluster):
    """Wait until the conditions run at all connection points, and have published their results."""
    async with deadline():
        while True:
            parts = [role.machine.parts for peer, role in cluster.roles.items() if peer.layer == CONNECTION_POINT]
            sessions = [one for own in parts for one in own.table.sessions.values() if one.is_condition]
            is_done = not any(one.durable.unsettled or one.residence.is_arriving for one in sessions)
            shares = [[part["share"] for part in one["spread"]] for one in await cluster.admin.conditions()]
            if is_done and all(one == [1 / len(parts)] * len(parts) for one in shares):
                return
            await asyncio.sleep(0.05)


async def disturb(cluster, step, divided):
    """Scale to `step` slices or, if `step` names a layer, crash one of its slices and wait for recovery."""
    if isinstance(step, int):
        await cluster.admin.scale(**{"connection_points" if divided else "matchers": step})
        return
    peer = min(peer for peer in cluster.roles if peer.layer == step)
    await cluster.die(peer)
    async with deadline():
        while peer not in cluster.roles:
            await asyncio.sleep(0.01)


async def replay(source, days, limit, folder, divided=False):
    """Replay the readings. Return each rule's results and the midnights at which the top ten were requested."""
    output = OutputSettings(path=str(folder / "output"))
    config = Config(
        data_directory=str(folder),
        client_port=ClientPort(port=0),
        timing=PATIENT,
        output=output,
        folding=FoldingSettings(divide_keys=1),
    )
    steps = [3, MATCHER, ACCESS_POINT, EXIT_POINT, CONNECTION_POINT, 2 if divided else 1]
    texts, names = rules(limit), DIVIDED if divided else ()
    schedule = {days * place // (len(steps) + 1): step for place, step in enumerate(steps, 1)}
    cluster = Sockets(config, folder)
    await cluster.start()
    url = cluster.doors[0]
    try:
        async with connect(url, client_id="rules", durable=True) as client, connect(url, client_id="city") as city:
            for number, name in enumerate(names):
                await city.define(f"c{number}", texts[name])
                texts[name] = f"condition == 'c{number}'"
            streams = {name: await client.subscribe(text) for name, text in texts.items()}
            collecting = {
                name: asyncio.create_task(collect(stream, is_divided=name in names)) for name, stream in streams.items()
            }
            midnights, keys = [], set()
            for number, (midnight, day) in enumerate(itertools.islice(days_of(source), days)):
                keys.update((one["station"], one["quantity"]) for one in day)
                publishing = asyncio.create_task(city.publish_many(day, ack="stored"))
                if number in schedule:
                    await asyncio.sleep(0.02)  # let part of the day's readings get in flight
                    await disturb(cluster, schedule[number], divided)
                await publishing
                if schedule.get(number) == 3:
                    await spread(cluster)
                if day[-1]["time"] == midnight:
                    await streams["top ten"].current()
                    midnights.append(midnight)
            # Each key has its own clock, so each needs a later reading without a value to close its windows.
            closing = [{"station": station, "quantity": quantity} for station, quantity in sorted(keys)]
            await city.publish_many({**one, "end": True, "time": midnight + 2 * DAY_S} for one in closing)
            await spread(cluster)  # otherwise the sentinel's results could overtake those of other parts
            last = {"station": LAST, "quantity": "no2", "no2": 2 * limit, "value": 2 * limit}
            await city.publish_many({**last, "time": midnight + later * DAY_S} for later in (3, 6))
            async with deadline():
                told = {name: await task for name, task in collecting.items()}
    finally:
        await cluster.close()
    assert not cluster.failures, cluster.failures
    return told, midnights


def results_of_rules(told):
    """Return for each rule its results as tuples that end with a number."""

    def means(reports):
        return [(*one.per, one.at, one.attributes["count"], one.attributes["value_mean"]) for one in reports]

    def reading(one):
        return one.attributes["station"], one.attributes["time"], one.attributes["value"]

    return {
        "top ten": [(one.per, one.rank, *reading(one)) for one in told["top ten"] if one.initial],
        "daily means": means(told["daily means"]),
        "sliding means": means(told["sliding means"]),
        "exceedances": [reading(one) for one in told["exceedances"]],
        "alarms": [(one.what, *reading(one)) for one in told["alarms"]],
    }


def results_of_spark(spark, path, midnights, limit):
    """Return the same as `results_of_rules`, from the matched output."""
    found = station_readings(read(spark, str(path), columns=list(COLUMNS)), ReadingColumns())
    found = found.where(F.col("station") != LAST).cache()
    no2 = found.where("quantity = 'no2'")
    reading = ("station", F.unix_seconds("time"), "value")

    def means(frame, slide):
        windows = frame.groupBy("station", "quantity", F.window("time", "1 day", slide))
        tallies = windows.agg(F.count("value").alias("count"), F.avg("value").alias("mean"))
        return tallies.select("station", "quantity", F.unix_seconds("window.end"), "count", "mean")

    top = topk.top(found, 10, DAY_S, DAY_S).where(F.unix_seconds("end").isin(midnights))
    hourly = Limit(name="hour", set="test", quantity="no2", averaging="hour", value=limit, unit="µg/m³")
    hours_above = exceedances.exceedances(exceedances.compare_with_limits(found, Limits(limits=(hourly,)), "UTC"))
    above = F.col("value") > limit
    was_above = F.lag(above, 1, False).over(Window.partitionBy("station").orderBy("time", "offset"))
    turns = no2.withColumn("was_above", was_above).where(above != F.col("was_above"))
    frames = {
        "top ten": top.select("quantity", "rank", *reading),
        "daily means": means(found, "1 day"),
        "sliding means": means(no2, "1 hour"),
        "exceedances": hours_above.select("station", F.unix_seconds("start") + 3600, "mean"),
        "alarms": turns.select(F.when(above, "entered").otherwise("left"), *reading),
    }
    return {name: [tuple(row) for row in frame.collect()] for name, frame in frames.items()}


def compared(ours, theirs):
    """Compare two lists of results in any order: the last number of each to 1e-9, all else exactly."""
    pairs = zip(sorted(ours), sorted(theirs), strict=False)
    equal = sum(one[:-1] == other[:-1] and math.isclose(one[-1], other[-1], rel_tol=1e-9) for one, other in pairs)
    return Comparison(len(ours), len(theirs), max(len(ours), len(theirs)) - equal)


def prove(spark, source, days, limit, folder, divided=False):
    """Return a Comparison for each rule. `limit` is the hourly NO2 threshold."""
    told, midnights = asyncio.run(replay(source, days, limit, folder, divided))
    theirs = results_of_spark(spark, folder / "output", midnights, limit)
    return {name: compared(ours, theirs[name]) for name, ours in results_of_rules(told).items()}


def main():
    parser = argparse.ArgumentParser(prog="tests.spark.rules", description=__doc__.partition("\n")[0])
    parser.add_argument("folder", help="with the city of Madrid's files of hourly readings")
    parser.add_argument("--days", type=int, default=366)
    parser.add_argument("--limit", type=float, default=200.0, help="of NO2 in an hour")
    parser.add_argument("--divided", action="store_true", help="run the rules by station as divided conditions")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kittiwake-rules-") as folder:
        source = open_readings(options.folder)
        found = prove(session("rules"), source, options.days, options.limit, Path(folder), options.divided)
    for name, one in found.items():
        print(f"{name:14} rule {one.rule:8,}   Spark {one.spark:8,}   different {one.different:,}")
    return 1 if any(one.different for one in found.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
