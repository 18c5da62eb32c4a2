"""Cases of long windows, growing state and the functions over earlier readings, as plain, durable and shared rules."""

import asyncio

import pytest

from cluster.rules.windows import Endpoints, Tally, combined
from tests.support.cluster.durable import QUICK
from tests.support.cluster.faults import gauge
from tests.support.rules.cases import MIDNIGHT_S, MODES, Case, Reading, SimulatedCluster, check, series
from tests.support.rules.conditions import take, valid

HOUR, DAY = 3600, 86_400
SHORT_DAY = 87 * DAY - HOUR
"""The start of 29 March 2026 in Madrid, a day of 23 hours."""
NO_MIDNIGHT = 248 * DAY + 4 * HOUR
"""The start of 6 September 2026 in Santiago, where the clocks jump from 00:00 to 01:00."""
COUNTER = series("kwh", {10: 1000, 20: 1002, 30: 0, 40: 1, 50: 3}, k="A")

CASES = [
    Case(
        "a busy key does not end the rule for the others",
        "when mean(x, 24h) > 50 per k",
        [*series("x", dict.fromkeys(range(0, 53_000, 1500), 1), k="A"), Reading(53_000, {"k": "B", "x": 99})],
        "entered B 53000",
        "what per at",
        folding={"parts": 20},
    ),
    Case(
        "latest holds more keys than parts until the period ends",
        "every 1d latest k",
        [Reading(10 * turn + k, {"k": k, "x": turn}) for turn in range(3) for k in range(4)],
        "; ".join(f"{k} 2 {DAY}" for k in range(4)),
        "k x at",
        end_s=DAY + 5,
        folding={"parts": 4},
    ),
    Case(
        "a ranking of more devices than parts keeps its leaders",
        "top 1 by x desc within 1h latest k",
        [Reading(k, {"k": k, "x": 9 - k}) for k in range(5)],
        "reading 0; full 4",
        folding={"parts": 4},
    ),
    Case(
        "a window outlasts forget_s",
        "show sum(mm) within 30d per k",
        series("mm", {0: 40, 10 * DAY: 5}, k="A"),
        "40; 45",
        "mm_sum",
    ),
    Case(
        "a last value outlasts forget_s",
        "when temp > last(limit) per k",
        [Reading(0, {"k": "A", "limit": 8}), *series("temp", {10: 5, 9 * DAY: 30}, k="A")],
        f"entered {9 * DAY}",
    ),
    Case(
        "a report has a counter's increase across a reset",
        "show increase(kwh), first(kwh), last(kwh) every 1h per k",
        [*COUNTER, Reading(2 * HOUR + 1, {"k": "A", "kwh": 7})],
        "5 1000 3; 4 7 7",
        "kwh_increase kwh_first kwh_last",
        end_s=3 * HOUR + 5,
    ),
    Case("an alarm on a counter", "when increase(kwh, 1h) > 4 per k", COUNTER, "entered 50; left 3620", end_s=2 * HOUR),
    Case(
        "a counter that steps back a little has not been reset",
        "show increase(kwh) every 1m per k",
        series("kwh", {10: 1000, 20: 1002, 30: 1001.5, 40: 1003, 70: 1002.5, 80: 1005, 130: 4, 140: 4}, k="A"),
        "3; 2; 4",
        "kwh_increase",
        end_s=185,
    ),
    Case(
        "a counter that steps back a little raises no alarm",
        "when increase(kwh, 1h) > 4 per k",
        series("kwh", {10: 1000, 20: 1002, 30: 1001, 40: 1002, 50: 1001, 60: 1004, 70: 1005}, k="A"),
        "entered 70",
    ),
    Case(
        "a step from the previous reading",
        "only temp - previous(temp) > 5 per k",
        series("temp", {10: 20, 20: 21, 30: 30, 40: 31}, k="A"),
        "30",
        "temp",
    ),
    Case(
        "a local day of 23 hours",
        "show mean(x), count() every 1d timezone 'Europe/Madrid'",
        series("x", {SHORT_DAY + HOUR * hour: 10 if hour < 0 else 20 if hour < 23 else 30 for hour in range(-1, 24)}),
        f"10 1 {SHORT_DAY - DAY}; 20 23 {SHORT_DAY}",
        "x_mean count since",
        opened_s=SHORT_DAY - HOUR,
    ),
    Case(
        "a local day whose midnight is skipped",
        "show count() every 1d timezone 'America/Santiago'",
        series("x", dict.fromkeys([NO_MIDNIGHT - 1, NO_MIDNIGHT, NO_MIDNIGHT + 23 * HOUR - 1], 1)),
        f"1 {NO_MIDNIGHT}; 2 {NO_MIDNIGHT + 23 * HOUR}",
        "count at",
        opened_s=NO_MIDNIGHT - HOUR,
    ),
    Case(
        "a period before one that the clock change skips",
        "show count() every 2h timezone 'Antarctica/Troll'",
        series("x", {87 * DAY + 10: 1}),
        "1",
        "count",
        end_s=87 * DAY + 5 * HOUR,
        opened_s=87 * DAY,
    ),
    Case(
        "calendar months",
        "show sum(x) every 1 month timezone 'Europe/Madrid'",
        series("x", {31 * DAY - HOUR - 1: 1, 31 * DAY - HOUR: 2, 40 * DAY: 3}),
        f"1 {31 * DAY - HOUR}; 5 {59 * DAY - HOUR}",
        "x_sum at",
        end_s=59 * DAY,
        opened_s=30 * DAY,
    ),
    Case(
        "two devices with the same attribute",
        "when last(temp where k == 'flow') - last(temp where k == 'return') > 10 per all",
        [*series("temp", {10: 60}, k="flow"), *series("temp", {20: 45, 30: 55}, k="return")],
        "entered 20; left 30",
    ),
    Case(
        "the worst station by its latest value",
        "top 1 by x desc within 1h latest k",
        [*series("x", {10: 99, 70: 5}, k="A"), *series("x", {80: 60}, k="B")],
        "reading A 99; reading A 5; left A 5; reading B 60",
        "what k x",
    ),
    Case(
        "a count window",
        "when min(x, 3 readings) > 5 and count(x, 3 readings) == 3 per k",
        series("x", {10: 9, 20: 9, 5000: 9, 5010: 1}, k="A"),
        "entered 5000; left 5010",
    ),
]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_case(case, mode):
    check(case, mode)


@pytest.mark.full(after=3)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "rule",
    [
        "when mean(x, 24h) > 50 or max(x, 24h) > 200 per k",
        "show mean(x) every 1h per k ordered at time late 1d",
        "top 1000 by x desc within 1h distinct k per k",
    ],
)
def test_a_client_at_its_limit_is_notified_and_others_are_unaffected(rule, mode):
    async def run():
        async with (
            SimulatedCluster(client_bytes=40_000, bytes=60_000) as cluster,
            cluster.connect("large", durable=mode != "plain", **QUICK) as large,
            cluster.connect("small", **QUICK) as small,
        ):
            alarms = await small.subscribe("exists truck then when temp > 8 per truck")
            results = await large.subscribe(f"exists x then {rule}" + " shared" * (mode == "shared"))
            await small.publish_many([{"k": n % 20, "x": -n, "time": MIDNIGHT_S + n / 100} for n in range(900)])
            notice = await anext(one async for one in results if one.what == "full")
            assert "folding.client_bytes" in notice.attributes["reason"]
            assert 25_000 < gauge(cluster, "fold_bytes") < 45_000
            await small.publish({"truck": 1, "temp": 9})
            assert (await anext(alarms)).what == "entered"
            await small.subscribe("exists truck then silent 1h per truck")

    asyncio.run(asyncio.wait_for(run(), 20))


def test_a_condition_does_not_retain_an_alarm_whose_state_was_discarded():
    async def run():
        async with SimulatedCluster(parts=3) as cluster, cluster.connect("c", **QUICK) as client:
            await client.define("crowd", when="how_many(id) > 1", per="k")
            results = await client.subscribe("condition == 'crowd'")
            await client.publish_many([{"k": "B", "id": n} for n in range(2)] + [{"k": "A", "id": n} for n in range(4)])
            *_, notice = await take(results, 3)
            assert (notice.what, notice.per, notice.attributes["state"]) == ("full", "A", "entered")
            assert {(one.what, one.per) for one in await valid(client, "crowd")} - {("full", "A")} == {("entered", "B")}

    asyncio.run(asyncio.wait_for(run(), 20))


def test_an_aggregate_that_the_accumulators_do_not_know_gives_no_number():
    for result in (Tally().result, Endpoints().result, lambda function: combined(function, 1, 2)):
        with pytest.raises(AssertionError, match="median"):
            result("median")
