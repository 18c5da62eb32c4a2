"""An erasure deletes the devices' retained messages and their state in rules, at every connection point."""

import math
import time

import pytest

from cluster import admin
from cluster.connection_point.retained import erasing
from cluster.messages.erasures import ErasureRequest
from cluster.rules.parser import parse_rule
from cluster.rules.running import RunningRule
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.rules.conditions import take, valid
from tests.support.rules.replay import SECOND, arrival_of


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("when x > 5 lasting 1m per site, k", "retired 1; entered 2"),
        ("silent 1m per k", "retired 1; silent 2"),
        ("top 1 by x desc within 1h distinct k", "retired 1; reading 2"),
        ("top 1 by x desc within 1h latest k per site", "retired 1; reading 2"),
    ],
)
def test_a_rule_finds_the_device_by_its_name(rule, expected):
    running_rule = RunningRule(parse_rule(rule), 0)
    for number, (name, x) in enumerate([(1, 9), (2, 7)]):
        reading = {"site": 5, "k": name, "x": x}
        running_rule.take(arrival_of(number, 1, reading), reading, SECOND)
    results = running_rule.erase(ErasureRequest(("1", "5"), ("k",), 0), 2 * SECOND)
    results += running_rule.advance(600 * SECOND)
    assert "; ".join(f"{one.what} {1 if one.values and one.values.get('k') == 1 else 2}" for one in results) == expected


def test_many_rules_read_the_names_of_a_request_once():
    passes = []

    class Names(tuple):
        def __iter__(self):
            passes.append(self)
            return super().__iter__()

    request = ErasureRequest(Names("abc"), ("k",), 0)
    for name in "abc":
        running_rule, reading = RunningRule(parse_rule("silent 1m per k"), 0), {"k": name}
        running_rule.take(arrival_of(0, 1, reading), reading, SECOND)
        assert [one.what for one in running_rule.erase(request, 2 * SECOND)] == ["retired"]
    assert len(passes) == 1


@conversation
async def test_only_the_earlier_retained_messages_of_the_devices_are_deleted(monkeypatch):
    monkeypatch.setattr(erasing, "STEP_MESSAGES", 4)
    monkeypatch.setattr(admin, "ERASED_AT_ONCE", 1)
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect(connection_point=0) as one,
        cluster.connect(connection_point=1) as other,
    ):
        await one.define("hot", when="x > 5", per="k")
        results = await one.subscribe("exists condition")
        for client in (one, other):
            for name in ("a", "b", 3):
                await client.publish({"k": name, "x": 9}, valid_for=math.inf)
        await take(results, 3)
        until_us = round(max(each.time for each in await retained(one)) * 1e6) + 1
        time.sleep(0.002)
        await other.publish({"k": 3, "y": 1}, valid_for=math.inf)
        await cluster.admin._erase("one", ErasureRequest(("a", "3"), ("k",), until_us))
        kept = sorted(repr(sorted(each.attributes.items())) for each in await retained(one))
        assert kept == ["[('k', 'b'), ('x', 9)]"] * 2 + ["[('k', 3), ('y', 1)]"]
        assert [each.attributes["k"] for each in await valid(one, "hot") if "x" in each.attributes] == ["b"]


@conversation
async def test_a_long_search_for_retained_messages_erases_the_rules_only_at_its_start_and_end(monkeypatch):
    monkeypatch.setattr(erasing, "STEP_MESSAGES", 1)
    passes, erase = [], RunningRule.erase
    monkeypatch.setattr(RunningRule, "erase", lambda *arguments: passes.append(arguments) or erase(*arguments))
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("hot", when="x > 5", per="k")
        for name in "abc":
            await client.publish({"k": name, "x": 1}, valid_for=math.inf)
        await cluster.admin._erase("one", ErasureRequest(("c",), ("k",), 1 << 60))
        assert (len(passes), sorted(one.attributes["k"] for one in await retained(client))) == (2, ["a", "b"])


async def retained(client):
    async with await client.subscribe("exists k", initial="valid") as stream:
        return await stream.caught_up()
