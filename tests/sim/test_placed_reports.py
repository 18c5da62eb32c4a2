"""Reports that are placed on gateways equal the central ones. With `-s`, the slow tests print what was sent."""

from collections import defaultdict
from itertools import groupby, takewhile
from statistics import fmean

import pytest

from cluster.readings.madrid import MadridYear
from cluster.rules.keys import GridCell
from tests.sim.edge.fleet import Fleet
from tests.sim.edge.network import START_US
from tests.sim.edge.placed import MUTANTS, differences, play
from tests.support.outside import MADRID_2017, needs_madrid

DAY_S, YEAR_2017_S = 86_400, 1_483_228_800
MIDNIGHT_S = (START_US // 10**6 // DAY_S + 1) * DAY_S


@pytest.mark.full
@pytest.mark.parametrize("seed", range(2))
def test_faults_do_not_change_the_reports(seed):
    assert play(seed).failure is None, f"python -m tests.sim.edge --reports --first {seed} --seeds 1"


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_found(name):
    mutant, symptom = MUTANTS[name]
    with mutant():
        assert any(symptom in (play(seed).failure or "") for seed in range(20))


def replay(text, place, rounds):
    """Publish rounds of (seconds, [(gateway, reading)]). The wall clock skips the idle time between them."""
    fleet = Fleet({"air": text}, place)
    for at_s, readings in rounds:
        fleet.city.skew_us = (MIDNIGHT_S + at_s) * 10**6 - fleet.clock.true_us
        for gateway, reading in readings:
            fleet.gateways[gateway].publish(**reading)
        fleet.run(0.75)
    fleet.run(15)
    fleet.close()
    sent, size = (sum(column) for column in zip(*((one.status.sent, one.bytes) for one in fleet.gateways), strict=True))
    print(f"\nplace {place}: {len(fleet.reports):,} reports from {sent:,} publications of {size:,} bytes")
    return sorted(fleet.reports, key=lambda one: (one["at"], one["district"])), sent, size


@pytest.mark.slow
def test_144_000_readings_take_at_most_600_publications():
    rounds = [(10 * n, [(k % 4, {"district": k % 5, "no2": k + n % 90}) for k in range(200)]) for n in range(720)]
    text = "exists no2 then show mean(no2), count() every 15m per district late 1h"
    reports, sent, _ = replay(text, "gateways", [*rounds, (7200, [])])
    assert [(one["count"], one["no2_mean"]) for one in reports] == [(3600, 142 + k) for k in range(5)] * 8
    assert sent <= 600


@pytest.mark.slow
@needs_madrid
def test_madrid_has_the_same_daily_means():
    """The files name no districts, so a district is a cell of 5 km. Its stations are behind different gateways."""
    grid, rounds, values = GridCell("lat", "lon", 5000), [], defaultdict(list)
    january = takewhile(lambda one: one["time"] < YEAR_2017_S + 31 * DAY_S, MadridYear(MADRID_2017))
    for at_s, hour in groupby((one for one in january if "no2" in one), lambda one: one["time"] - YEAR_2017_S):
        rounds.append((at_s, []))
        for one in hour:
            district = f"{grid.row(one['lat'])}/{grid.column(grid.row(one['lat']), one['lon'])}"
            rounds[-1][1].append((one["station_id"] % 4, one | {"district": district}))
            values[at_s // DAY_S, district].append(one["no2"])
    rounds.append((31 * DAY_S, []))
    text = "exists no2 then show mean(no2) every 1d per district late 1d"
    (placed, _, few), (central, _, many) = (replay(text, place, rounds) for place in ("gateways", "cluster"))
    assert not differences(placed, central)
    assert [one["no2_mean"] for one in placed] == pytest.approx([fmean(values[key]) for key in sorted(values)], 1e-9)
    assert few < many / 2
