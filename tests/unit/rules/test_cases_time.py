"""Device clocks, late readings and the broker's own clock, as plain, durable and shared rules."""

from datetime import UTC, datetime

import pytest

from tests.support.rules.cases import MIDNIGHT_S, MODES, Case, ClockStep, Outage, Reading, Stall, check, series, stamped


def every(step, first, last, value=12, k="A"):
    return series("temp", dict.fromkeys(range(first, last + 1, step), value), k=k)


def with_times(values, arriving_s, **constant):
    """Return readings of `temp`, given as (own second, value), that arrive together in the given order."""
    return [
        Reading(arriving_s + place / 100, {"k": "A", "temp": value, "time": MIDNIGHT_S + second, **constant})
        for place, (second, value) in enumerate(values)
    ]


def van(*positions):
    places = {"in": {"lat": 40.4, "lon": -3.7}, "out": {"lat": 40.5, "lon": -3.7}}
    return [
        Reading(630 + place, {"k": "A", "time": MIDNIGHT_S + int(one.split(":")[0]), **places[one.split(":")[1]]})
        for place, one in enumerate(positions)
    ]


def unset(readings, booted_s):
    """Give readings the times of a clock that started at 1970 when the device booted."""
    return stamped(readings, -MIDNIGHT_S - booted_s)


YEAR_S = 365 * 86_400
WARM = "when temp > 8 lasting 1m per k at time"
NEAR = "when near(lat, lon, 40.4, -3.7, 200) per k at time late 15m"
SPELLINGS = {
    "milliseconds": lambda seconds: seconds * 1000,
    "nanoseconds": lambda seconds: seconds * 10**9,
    "ISO 8601": lambda seconds: datetime.fromtimestamp(seconds, UTC).isoformat(),
    "ISO 8601 without a zone": lambda seconds: datetime.fromtimestamp(seconds, UTC).isoformat()[:19],
}
B_EACH_TEN_MINUTES = stamped(every(600, 0, 4200, 4, "B"))

CASES = (
    *(Case(name, WARM, stamped(every(10, 10, 80), spell=spell), "entered 70") for name, spell in SPELLINGS.items()),
    Case(
        "a backfill gives one report",
        "show mean(temp) every 1h per k at time late 1m",
        [*B_EACH_TEN_MINUTES, *with_times([(1 + 60 * n, n) for n in range(60)], 3700)],
        "B 3600 4; A 3600 29.5",
        fields="per at temp_mean",
    ),
    Case(
        "a backfill raises no false alarm",
        "when temp > 8 lasting 10m per k at time late 1m",
        [*B_EACH_TEN_MINUTES, *with_times([(1 + 60 * n, 9 if n == 5 else 4) for n in range(60)], 3700)],
        "",
    ),
    Case(
        "a backfill after live readings raises its alarm",
        WARM,
        [*stamped(every(30, 0, 60, 4)), *with_times([(90, 9), (120, 9), (150, 9), (180, 4)], 3700)],
        "entered 150; left 180",
    ),
    Case(
        "a backfill for a reported period is skipped",
        "show mean(temp) every 1h per k at time late 1m",
        [*stamped(every(60, 0, 60, 4)), *with_times([(120, 9), (180, 9), (3601, 2)], 3700)],
        "3600 4; 7200 2",
        fields="at temp_mean",
        end_s=8000,
    ),
    *(
        Case(
            f"another device's clock is {ahead_s} s ahead",
            "silent 30s per k at time",
            [*stamped(every(10, 0, 120)), *stamped(every(10, 0, 120, k="B"), ahead_s)],
            "",
        )
        for ahead_s in (50, 3600, -3600)
    ),
    Case("an idle key falls silent", "silent 5m per k at time", stamped(every(30, 0, 90)), "silent 390", end_s=7200),
    Case("an idle key's alarm starts", WARM, stamped(every(10, 10, 20)), "entered 70", end_s=100),
    Case(
        "an expected key with a slow clock",
        "silent 1m expect ('A', 'B') per k at time",
        stamped(every(30, 90, 150), -3600),
        "silent A 60; silent B 60; back A -3510",
        fields="what per at",
    ),
    Case(
        "stored positions between live ones",
        NEAR,
        van("10:in", "600:out", "100:in", "610:out", "200:in", "620:out", "300:in"),
        "entered 10; left 600",
    ),
    Case(
        "a visit that only the stored positions show",
        NEAR,
        van("10:out", "600:out", "100:in", "610:out", "200:in", "300:out"),
        "entered 100; left 300",
        end_s=2000,
    ),
    Case(
        "late readings interrupt a pending alarm",
        "when temp > 8 lasting 5m per k at time late 15m",
        with_times([(0, 9), (400, 9), (200, 4), (800, 9)], 810),
        "entered 700",
        end_s=2000,
    ),
    Case(
        "an old reading is not the latest",
        "every 1m latest k at time",
        with_times([(30, 2), (10, 1)], 30),
        "60 2",
        fields="at temp",
        end_s=100,
    ),
    Case("one corrupt time", WARM, [*stamped(every(20, 10, 90)), *stamped(every(1, 35, 35, 4), 10**8)], "entered 70"),
    Case("a clock that is an hour ahead is adopted", WARM, stamped(every(10, 10, 110), 3600), "entered 100", end_s=111),
    Case(
        "a clock that is reset is adopted",
        "when temp > 8 silent 15s per k at time",
        [*stamped(every(10, 10, 30, 4)), *unset(every(12, 40, 90), 35), *stamped(every(10, 100, 110, 4))],
        "entered 76; left 100",
    ),
    Case(
        "an unset clock is set",
        "when temp > 8 lasting 1m silent 15s per k at time",
        [*unset(every(10, 10, 30), 0), *stamped(every(10, 40, 80))],
        "entered 70",
    ),
    Case(
        "a slow clock is set forward",
        "when temp > 8 lasting 1m silent 15s per k at time",
        [*stamped(every(10, 10, 30), -600), *stamped(every(10, 40, 100))],
        "entered 70",
    ),
    Case(
        "a clock that has stopped",
        "when temp > 8 lasting 1m silent 30s per k at time",
        stamped([*every(20, 0, 80, 4), *every(20, 100, 180)], spell=lambda _: MIDNIGHT_S),
        "entered 160",
    ),
    Case("evenly spaced readings do not wait for late", WARM + " late 1d", stamped(every(10, 10, 80)), "entered 70"),
    Case(
        "a gap in evenly spaced readings waits for the backfill",
        WARM + " late 1d",
        [*stamped([*every(10, 10, 50), *every(10, 70, 130)]), *with_times([(60, 4)], 135)],
        "entered 130",
        end_s=90_000,
    ),
    Case(
        "readings stop waiting when a gap is older than late",
        WARM + " late 2m",
        stamped([*every(20, 0, 80, 4), *every(20, 120, 200, 4), *every(20, 220, 280)]),
        "entered 280",
    ),
    Case(
        "a backfill keeps the correction of a clock in local time",
        "when temp > 8 lasting 30m per k at time",
        [*stamped(every(300, 0, 600, 4), 3600), *stamped(every(300, 900, 7800), 3600, arriving_s=7900)],
        "entered 2700",
    ),
    Case(
        "a clock that is ahead is adopted although the latency varies",
        "when temp > 8 per k at time",
        [*stamped(every(1, 0, 0, 4), 3600), *stamped(every(1, 600, 600), 3600, arriving_s=620)],
        "entered 620",
    ),
    *(
        Case(
            f"a clock that is stuck {years} years off is adopted",
            "when temp > 8 per k at time",
            [
                *stamped(every(1, 0, 0, 4)),
                *stamped(every(20, 20, 80), spell=lambda _, y=years: MIDNIGHT_S + y * YEAR_S),
            ],
            "entered 60",
        )
        for years in (10, -26)
    ),
    Case(
        "the correction ends when the broker's clock is set right",
        "when temp > 8 per k at time",
        [*stamped([*every(20, 0, 120, 4), *every(20, 140, 160)], 3600), ClockStep(90, 3600)],
        "entered 3740",
    ),
    Case(
        "a backfill in real time is no clock that was set back",
        "show sum(temp) every 5m per k at time",
        [*stamped(every(60, 0, 60, 1)), *stamped(every(60, 720, 1140, 1), -600)],
        "300 2; 600 5",
        fields="at temp_sum",
        end_s=1300,
    ),
    Case(
        "one time that is years ahead in a replay",
        "silent 1m per k at time",
        with_times([(second - 9 * YEAR_S, 4) for second in (0, 30, 5 * YEAR_S, 60, 200)], 10),
        f"silent {120 - 9 * YEAR_S}; back {200 - 9 * YEAR_S}",
    ),
    Case(
        "a replay continues after a gap of years",
        "when temp > 8 per k at time",
        with_times([(-9 * YEAR_S, 4), (-YEAR_S, 4), (60 - YEAR_S, 9)], 10),
        f"entered {60 - YEAR_S}",
    ),
    *(
        Case(f"{rule}, and a step of {by_s} s", rule, [*stamped(readings), ClockStep(100, by_s)], expected, "what")
        for by_s in (3600, -3600)
        for rule, readings, expected in (
            ("silent 5m per k", every(60, 0, 300), ""),
            ("silent 5m per k at time", every(60, 0, 300), ""),
            ("silent 100s per k", [*every(60, 0, 120), *every(1, 230, 230)], "silent; back"),
            ("when temp > 8 lasting 4m per k", every(60, 0, 180), ""),
            ("when temp > 8 lasting 4m per k", every(60, 0, 300), "entered"),
            ("when count(temp, 2m) < 1 per k", every(60, 0, 300), ""),
            ("every 1m", every(60, 10, 190), "reading; reading; reading"),
        )
    ),
    *(
        Case(
            f"{rule}, and a stall", rule, [*stamped(every(2, 0, 10)), Stall(11, 90), *later], expected, "what per", 125
        )
        for rule, later, expected in (
            ("silent 15s per k", every(2, 102, 120), ""),
            ("when count(temp, 15s) < 1 per k", every(2, 102, 120), ""),
            ("silent 15s per k at time", stamped(every(11, 12, 100), arriving_s=101) + stamped(every(9, 102, 120)), ""),
            ("silent 16s per k", every(2, 102, 120, k="B"), "silent A"),
        )
    ),
    Case(
        "a short stall does not shift later readings",
        "silent 15s per k",
        [*every(2, 0, 10), Stall(11, 1.5), *every(2, 14, 20)],
        "silent 35",
        end_s=45,
    ),
    Case(
        "results carry the time of the clock as set",
        "silent 1m per k",
        [*every(30, 0, 120), ClockStep(100, 3600)],
        "silent 3780 3720",
        fields="what at since",
        end_s=200,
    ),
)
OUTAGE = [*stamped(every(2, 0, 10)), Outage(11, 90), *stamped(every(2, 102, 120))]
OUTAGES = (
    Case("silence", "silent 15s per k", OUTAGE, ""),
    Case("silence in event time", "silent 15s per k at time", OUTAGE, ""),
    Case("silence with a buffer", "silent 15s per k at time late 5s", OUTAGE, ""),
    Case("real silence afterwards", "silent 15s per k at time", OUTAGE[:7], "silent", "what", 225),
    Case(
        "a device that is slow to reconnect", "silent 15s per k at time", OUTAGE[:7] + stamped(every(2, 180, 190)), ""
    ),
    Case("a count", "when count(temp, 15s) < 1 per k", OUTAGE, ""),
    Case("an alarm that the next reading confirms", WARM, OUTAGE, "entered 60"),
    Case("an alarm that the next reading refutes", WARM, [*OUTAGE[:7], *stamped(every(2, 102, 110, 4))], ""),
)


@pytest.mark.full(after=45)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_case(case, mode):
    check(case, mode)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("mode", ["durable", "shared"])
@pytest.mark.parametrize("case", OUTAGES, ids=str)
def test_an_outage_of_the_broker(case, mode):
    check(case, mode)


@pytest.mark.parametrize("mode", ["plain", "durable"])
@pytest.mark.parametrize("publishers", ["ab", "ba"])
def test_retained_publications_are_processed_in_time_order(publishers, mode):
    retained = [
        Reading(second, {"x": x}, publisher, {"valid_for": 7200})
        for (second, x), publisher in zip([(10, 99), (3500, 10)], publishers, strict=True)
    ]
    rule, live = "top 1 by x desc within 10m", Reading(3700, {"x": 50})
    check(Case("", rule, [*retained, live], "10 99; 3500 10; 3700 50", "at x", opened_s=3600), mode)
