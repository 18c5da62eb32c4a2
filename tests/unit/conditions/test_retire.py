"""Retiring a device deletes its state in private rules, shared rules and conditions, under permissions."""

import asyncio

import pytest

from actors.cli import main
from cluster.coordinator.retirements import ASK_AGAIN_MS, Retirements
from cluster.errors import RefusedError
from cluster.messages import CONNECTION_POINT, Peer
from cluster.messages.conditions import DeviceRetired
from cluster.rules.parser import parse_rule
from cluster.rules.running import RunningRule
from cluster.testing import LocalCluster
from tests.support.cluster.durable import QUICK
from tests.support.conversation import conversation
from tests.support.rules.cases import MODES, SimulatedCluster
from tests.support.rules.conditions import take, valid
from tests.support.rules.replay import SECOND, arrival_of
from tests.unit.conditions.permissions_support import as_user, users


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("when x > 5 lasting 1m per site, k", "retired; entered"),
        ("when x > 5 lasting 1m silent 2m per k", "retired; retired; entered; silent"),
        ("silent 1m expect ('A', 'C') per k", "retired; silent; silent"),
        ("silent 1m per k at t late 10s", "retired; silent"),
        ("silent 1m per k ordered", "retired; silent"),
        ("top 1 by x desc within 1h distinct k", "retired; reading"),
        ("top 1 by x desc within 1h latest k per site", "retired; reading"),
        ("when how_many(k, x > 8) > 0 per site", "retired; left"),
        ("show sum(x) every 1m per k", "retired; report"),
        ("silent 1m per site", "silent"),
    ],
)
def test_a_rule_goes_on_without_the_retired_device(rule, expected):
    running_rule = RunningRule(parse_rule(rule), 0)
    for number, (name, x) in enumerate([("A", 9), ("B", 7)]):
        reading = {"site": 1, "k": name, "x": x, "t": 1}
        running_rule.take(arrival_of(number, 1, reading), reading, SECOND)
    results = running_rule.retire({"k": "A"}, 2 * SECOND)
    assert running_rule.retire({"k": "A"}, 2 * SECOND) == []
    size = running_rule.size
    running_rule.restore(running_rule.encoded())
    assert running_rule.size == size
    results += running_rule.advance(600 * SECOND)
    assert "; ".join(one.what for one in results) == expected


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("by", ["subscriber", "operator"])
@conversation
async def test_a_retired_device_is_not_reported_as_silent(mode, by):
    async with SimulatedCluster() as cluster, cluster.connect("c", durable=mode != "plain", **QUICK) as client:
        stream = await client.subscribe(silent="1m", per="k", shared=mode == "shared")
        await client.publish_many([{"k": "A"}, {"k": "B"}])
        assert await (stream if by == "subscriber" else client).retire(k="A") == 1
        retired = await anext(stream)
        assert (retired.what, retired.per, retired.attributes) == ("retired", "A", {"k": "A", "state": "silent"})
        if mode == "durable":
            await cluster.restart([client])
        await cluster.wait_until(100)
        silent = await anext(one async for one in stream if one.what != "retired")
        assert (silent.what, silent.per) == ("silent", "B")
        assert not await stream.retire(k="A")


@conversation
async def test_the_command_reaches_every_connection_point_and_replaces_retained_results(monkeypatch, capsys):
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect(connection_point=0) as one,
        cluster.connect(connection_point=1) as other,
    ):
        await one.define("hot", when="x > 5", per="k")
        await one.define("worst", top=1, by="x desc", within="1h", latest="k")
        results = await one.subscribe("exists condition")
        for client in (one, other):
            await client.subscribe(silent="1h", per="k")
        await one.publish_many([{"k": 1, "x": 9}, {"k": 2, "x": 1}])
        loop = asyncio.get_running_loop()

        def ask(_, request):
            return asyncio.run_coroutine_threadsafe(request(cluster.admin), loop).result()

        monkeypatch.setattr("actors.tools.commands.condition.ask", ask)
        await asyncio.to_thread(main, ["condition", "retire", "k=1"], standalone_mode=False)
        assert capsys.readouterr().out == "retired in 4 rules\n"
        await take(results, 5)
        assert [n.what for n in await valid(one, "hot")] == ["retired"]
        assert [(n.what, n.attributes["k"]) for n in await valid(one, "worst")] == [("retired", 1), ("reading", 2)]


@conversation
async def test_who_may_retire_where():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "ana") as ana, as_user(cluster, "boss") as boss:
        await boss.define("city", silent="1h", per="k")
        await ana.define("ana/own", silent="1h", per="k")
        private, shared = [await ana.subscribe(silent="1h", per="k", shared=one) for one in (False, True)]
        await boss.publish({"district": 3, "k": "A"})
        for refused in (ana.retire(k="A"), ana.retire(k="A", condition="city"), shared.retire(k="A")):
            with pytest.raises(RefusedError, match="permission"):
                await refused
        for device, reason in (({}, "1 to 8 attributes"), ({"k": None}, "1 to 8"), ({"k": 2**70}, "64 bits")):
            with pytest.raises(RefusedError, match=reason):
                await boss.retire(device)
        with pytest.raises(RefusedError, match="no condition 'nowhere'"):
            await boss.retire(k="A", condition="nowhere")
        with pytest.raises(RefusedError, match="has no rule"):
            await (await ana.subscribe("k == 'A'")).retire(k="A")
        assert await ana.retire(k="A", condition="ana/own") == 1
        assert await private.retire(k="A")
        assert await boss.retire(k="A") == 2


def test_all_connection_points_are_asked_again_after_a_migration():
    peers = source, destination = [Peer(CONNECTION_POINT, slot) for slot in range(2)]
    retirements = Retirements()
    number = retirements.start({"k": "A"}, "", 0)
    assert len(retirements.advance(peers, 0)) == 2
    retirements.replied(destination, DeviceRetired(number, 0, is_complete=True))
    retirements.replied(source, DeviceRetired(number, 0, is_complete=False))
    assert len(retirements.advance(peers, ASK_AGAIN_MS)) == 2
    for peer, rules in zip(peers, (0, 1), strict=True):
        assert retirements.result(number) is None
        retirements.replied(peer, DeviceRetired(number, rules, is_complete=True))
    assert (retirements.advance(peers, 2 * ASK_AGAIN_MS), retirements.result(number)) == ([], 1)
