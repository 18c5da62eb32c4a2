"""The alarms of the cluster's conditions on the map: their times, their ends, and who sees them."""

import time

import pytest

from actors.services.web import conditions
from actors.services.web.portal import alarm_log
from actors.services.web.portal.alarm_log import ActiveAlarms, AlarmLog, AlarmResult
from tests.web.fleet_site import WARM, fleet_of, json_when, truck
from tests.web.support import STORED


def listed(alarms):
    return sorted((one["condition"], one["kind"], one["station"]) for one in alarms)


async def alarms_become(http, active, holds=lambda _: True):
    return await json_when(http, "/conditions", lambda found: listed(found["active"]) == active and holds(found))


@pytest.mark.full
async def test_alarms_from_before_the_visit_have_the_clusters_times(tmp_path):
    async with fleet_of(tmp_path, STORED) as fleet:
        await fleet.boss.define("warm", "temp is number", when="temp > 8", lasting=60, per="customer, truck", at="time")
        results = await fleet.boss.subscribe("condition == 'warm'")
        start = int(time.time()) - 7200
        temps = {0: 5, 60: 9, 120: 10, 1260: 4, 3000: 11, 3060: 12, 3120: 12}
        await fleet.boss.publish_many(
            truck(name, temp, time=start + at) for at, temp in temps.items() for name in ("acme-1", "bolt-1")
        )
        assert len([await anext(results) for _ in range(6)]) == 6
        acme = await fleet.visitor("acme")
        found = await alarms_become(acme, [("warm", "when", "acme-1")], lambda found: found["past"] == "complete")
        times = [[one["since"], one["raised"], one["until"]] for one in (*found["active"], *found["ended"])]
        assert times == [[start + 3000, start + 3060, None], [start + 60, start + 120, start + 1260]]
        assert "bolt" not in str(found)


@pytest.mark.full
async def test_silent_devices_are_listed_until_they_return_or_are_retired(tmp_path, monkeypatch):
    async with fleet_of(tmp_path, {"folding": {"grace_ms": 10}}) as fleet:
        await fleet.boss.define("quiet", "exists truck", silent=0.3, per="customer, truck")
        await fleet.boss.define("warm", WARM)
        results = await fleet.boss.subscribe("condition == 'quiet' and truck == 'acme-1'")
        await fleet.boss.publish_many([truck("acme-1", 5), truck("acme-2", 9), truck("bolt-1", 9)])
        silent, acme = await anext(results), await fleet.visitor("acme")
        second = [("quiet", "silent", "acme-2"), ("warm", "when", "acme-2")]
        found = await alarms_become(acme, [("quiet", "silent", "acme-1"), *second])
        assert [(one["since"], one["raised"]) for one in found["active"] if one["station"] == "acme-1"] == [
            (silent.since, silent.at)
        ]
        await fleet.boss.publish(truck("acme-1", 5))
        back = await anext(results)
        found = await json_when(acme, "/conditions", lambda found: found["ended"])
        assert [(one["since"], one["until"]) for one in found["ended"]] == [(silent.since, back.at)], found
        assert found["past"] == "partial"
        monkeypatch.setattr(conditions, "RENEW_S", 0.1)
        await fleet.boss.retire(truck="acme-1")
        await alarms_become(acme, second)
        await fleet.boss.undefine("quiet")
        await alarms_become(acme, second[1:])


@pytest.mark.full
async def test_imitations_rankings_and_keys_do_not_reach_the_public(tmp_path):
    async with fleet_of(tmp_path) as fleet, fleet_of(tmp_path / "other", conditions=["any"]) as other:
        for one in (fleet, other):
            await one.boss.define("warm", WARM)
            await one.boss.define("any", "temp is number then when temp > 8 per customer")
            await one.boss.define("top", "temp is number then top 1 by temp desc within 1h latest truck per customer")
            imitation = truck("city-7", 9, condition="fake", what="entered", at=1)
            await one.boss.publish_many([imitation | {"temp": 1}, truck("city-1", 9)], valid_for=600)
        found = await alarms_become(await fleet.visitor(), [("any", "when", None), ("warm", "when", "city-1")])
        assert ([one["key"] for one in found["active"]], found["ended"]) == ([None, None], [])
        found = await alarms_become(await other.visitor(), [("any", "when", None)])
        assert (found["active"][0]["key"], found["active"][0]["values"]) == ("city", {"temp": 9})


def test_results_pair_up_in_any_order_and_the_log_is_bounded(monkeypatch):
    def result(what, at_s):
        return AlarmResult("warm", "a", what, at_s, 1, at_s - 1, at_s, "a", ())

    log, active = AlarmLog(), ActiveAlarms()
    results = [result("left", 10), result("entered", 20), result("entered", 30), result("left", 40)]
    active.add(last := result("entered", 50))
    for one in (last, *reversed(results), *results):
        log.add(one)
    assert [(one.since, one.until) for one in log.ended(active, 60)] == [(29, 39), (19, None), (None, 9)]
    assert len(log.ended(active, alarm_log.PERIOD_S + 35)) == 1
    monkeypatch.setattr(alarm_log, "RESULTS_MAX", 5)
    log.add(result("left", 60))
    assert log.overflowed
