"""Conditions and rules under the plain MQTT load. A model of each rule gives the results that it must publish."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from statistics import fmean

from bench.wide.case import Trial, expect
from bench.wide.inputs import Reading, readings
from bench.wide.interfaces.sdk import client_of, take, unique_name
from bench.wide.mqtt_client import DEVICES, Fleet, messages_of
from cluster.client import Subscription
from cluster.client.zones import in_zone

COUNT = 8_000
TOP = "top 10 by no2 desc within 1h"
ZONE_DEGREES = 0.01
"""Zones are squares with this side, on a grid with twice this spacing."""
MOVING_SHARE = 0.02
"""The share of the positions with which a vehicle enters or leaves its zone."""

type Change = tuple[int, str]
"""The `n` of a reading, and `entered` or `left`."""


def _changes(sent: Iterable[Reading], holds: Callable[[list[Reading]], bool]) -> list[Change]:
    """Return the results of an alarm for each station. `holds` gets the station's readings so far."""
    pasts: defaultdict[str, list[Reading]] = defaultdict(list)
    raised: set[str] = set()
    changes = []
    for reading in sent:
        pasts[station := reading["station"]].append(reading)
        if holds(pasts[station]) != (station in raised):
            raised ^= {station}
            changes.append((reading["n"], "entered" if station in raised else "left"))
    return changes


async def _define(trial: Trial, rules: list[str]) -> Subscription:
    """Define a condition for each rule until the trial ends, and subscribe to their results."""
    client, names = await client_of(trial), [unique_name(trial) for _ in rules]
    for name, rule in zip(names, rules, strict=True):
        await client.define(name, f"exists no2 then {rule}")
        trial.cleanup.push_async_callback(client.undefine, name)
    return await trial.enter(await client.subscribe(" or ".join(f"condition == '{name}'" for name in names)))


async def _measure_alarms(
    trial: Trial, rules: list[str], sent: list[Reading], expected: list[Change], devices: int = DEVICES
) -> None:
    results, fleet = await _define(trial, rules), await Fleet.connect(trial, devices)
    assigned = fleet.assigned(messages_of(sent))
    async with trial.measuring(len(sent)):
        found, _ = await asyncio.gather(take(results, len(expected)), fleet.send(assigned))
    fleet.check()
    expect("results", sorted((one.attributes["n"], one.what) for one in found), sorted(expected))


async def thresholds(trial: Trial, keys: int, conditions: int = 1, count: int = COUNT, devices: int = DEVICES) -> None:
    """This many conditions watch this many stations. Together, they raise an alarm for 1 % of the readings."""
    sent = readings(trial.rng, trial.count(count), keys)
    bands = [(99 + number / conditions, 99 + (number + 1) / conditions) for number in range(conditions)]
    rules = [f"when no2 >= {low} and no2 < {high} per station" for low, high in bands]

    def is_in_band(low: float, high: float, past: list[Reading]) -> bool:
        return bool(low <= past[-1]["no2"] < high)

    expected = [change for band in bands for change in _changes(sent, partial(is_in_band, *band))]
    await _measure_alarms(trial, rules, sent, expected, devices)


async def window(trial: Trial, keys: int) -> None:
    """A condition watches the mean of the last hour for this many stations."""
    sent, limit = readings(trial.rng, trial.count(COUNT), keys), 95.000_123  # no mean is equal to it
    expected = _changes(sent, lambda past: fmean(one["no2"] for one in past) > limit)
    await _measure_alarms(trial, [f"when mean(no2, 1h) > {limit} per station"], sent, expected)


def _corner(zone: int) -> tuple[float, float]:
    row, column = divmod(zone, 50)
    return -4 + column * 2 * ZONE_DEGREES, 40 + row * 2 * ZONE_DEGREES


def _square(zone: int) -> object:
    west, south = _corner(zone)
    east, north = west + ZONE_DEGREES, south + ZONE_DEGREES
    ring = [[west, south], [east, south], [east, north], [west, north], [west, south]]
    return {
        "type": "Feature",
        "properties": {"name": f"z{zone}"},
        "geometry": {"type": "Polygon", "coordinates": [ring]},
    }


async def zones(trial: Trial, zones: int, count: int = COUNT, devices: int = DEVICES) -> None:
    """A condition watches this many zones. Each vehicle drives in or beside one of them."""
    sent, rng = readings(trial.rng, trial.count(count), devices), trial.rng
    homes, inside = [rng.randrange(zones) for _ in range(devices)], [False] * devices
    for n, reading in enumerate(sent):
        vehicle = n % devices
        inside[vehicle] ^= rng.random() < MOVING_SHARE
        west, south = _corner(homes[vehicle])
        reading["lon"] = round(west + ZONE_DEGREES * rng.uniform(0.1, 0.9), 6)
        reading["lat"] = round(south + ZONE_DEGREES * (rng.uniform(0.1, 0.9) + (not inside[vehicle])), 6)
        reading["inside"] = inside[vehicle]
    test = in_zone("lat", "lon", {"type": "FeatureCollection", "features": [_square(one) for one in range(zones)]})
    expected = _changes(sent, lambda past: past[-1]["inside"])
    await _measure_alarms(trial, [f"when {test} per station"], sent, expected, devices)


async def top(trial: Trial, subscribers: int = 1, *, shared: bool = False) -> None:
    """This many subscribers follow the ten highest values, each with its own rule or with a shared one."""
    mark = trial.rng.getrandbits(31)  # a shared rule outlives its subscribers, and must not see a later trial
    sent = [one | {"mark": mark} for one in readings(trial.rng, trial.count(COUNT), 800)]
    highest = sorted(one["no2"] for one in sent)[-10:]
    rule = f"mark == {mark} then {TOP} shared" if shared else f"mark == {mark} then {TOP}"
    subscriptions = [await (await client_of(trial)).subscribe(rule) for _ in range(subscribers)]
    fleet = await Fleet.connect(trial)
    assigned = fleet.assigned(messages_of(sent))

    async def follow(subscription: Subscription) -> None:
        values: dict[int, float] = {}
        while sorted(values.values())[-10:] != highest:
            ranked = (await anext(subscription)).attributes
            values[ranked["n"]] = ranked["no2"]

    async with trial.measuring(len(sent)):
        await asyncio.gather(fleet.send(assigned), *map(follow, subscriptions))
    fleet.check()
