"""Named conditions from the user's side: results, retention, chaining, rejections and configuration."""

import asyncio

import pytest

from cluster.config import ClientLimits, Config, Durable, Flow, FoldingSettings, config_from, load_config
from cluster.errors import ConfigError, ConnectionLostError, FilterError, RefusedError
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from cluster.testing import LocalCluster
from cluster.wire.results import KEY_PREFIX
from tests.support.cluster.faults import (
    gauge,
    machine_of,
    restart_coordinator,
)
from tests.support.conversation import simulated
from tests.support.rules.conditions import COUNT, HIGH, rest, states_are, take, valid


@simulated
async def test_a_condition_outlives_its_definer_and_publishes_to_who_names_it():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as client:
        async with cluster.connect() as definer:
            defined = await definer.define("high", "x is number", when="x > 5", per="station")
        assert (defined.name, defined.text, defined.kind, defined.state) == ("high", HIGH, "defined", "running")
        results = await client.subscribe("condition == 'high'")
        others = [await client.subscribe(text) for text in ("true", "x > 0 or condition == 'other'")]
        await client.publish_many([{"station": "a", "x": x, "rank": "mine"} for x in (7, 8, 1)])
        entered, left = await take(results, 2)
        assert (entered.publisher, entered.what, entered.per, entered.number) == ("condition/high", "entered", "a", 1)
        assert left.attributes == {
            "station": "a",
            "x": 1,
            "condition": "high",
            "what": "left",
            "key": "a",
            "at": left.at,
            "since": entered.at,
            "condition_scope": "all",
        }
        for other in others:
            assert [one.attributes["x"] for one in await rest(other)] == [7, 8, 1]
        assert await rest(await client.subscribe("x > 0", initial="valid")) == []


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("when x > 5 per station", [("entered", 9), ("left", 1)]),
        ("show sum(x) as x per station", [("report", 9), ("report", 16)]),
        ("top 2 by x desc within 1h distinct station", [("reading", 9), ("reading", 8)]),
        ("top 2 by x desc within 1h", [("reading", 7), ("reading", 9), ("reading", 8)]),
        ("every 1h latest station urgent x > 0", [("urgent", 9), ("urgent", 1)]),
    ],
)
@simulated
async def test_a_newcomer_gets_the_present_state(rule, expected):
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as client:
        await client.define("c", f"x is number then {rule}")
        await client.publish_many([{"station": name, "x": x} for name, x in zip("abaa", (7, 9, 8, 1), strict=True)])
        assert [(one.what, one.attributes["x"]) for one in await valid(client, "c")] == expected


@simulated
async def test_silence_does_not_replace_an_alarm():
    config = Config(folding=FoldingSettings(grace_ms=1))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("c", when="x > 5", silent=0.05, per="station")
        results = await client.subscribe("condition == 'c'")
        await client.publish({"station": "a", "x": 9})
        await take(results, 2)
        assert [one.what for one in await valid(client, "c")] == ["entered", "silent"]


@simulated
async def test_a_report_of_a_cell_has_a_place():
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("map", show="mean(x) as x", per="kind, cell(lat, lon, 1000)")
        near = await client.subscribe("condition == 'map' and kind == 'air' and near(lat, lon, 40.41, -3.7, 750)")
        await client.publish({"kind": "air", "lat": 40.41, "lon": -3.7, "x": 3})
        report = await anext(near)
        assert report.per[:2] == ("air", 4493)
        assert report.attributes["key"] == ", ".join(map(str, report.per))


@simulated
async def test_the_same_definition_keeps_its_state_and_another_needs_replace():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect() as client:
        results = await client.subscribe("condition == 'c'")
        for text in (COUNT, "(x IS number)  then show count() as n per station"):
            await client.define("c", text)
            await client.publish({"station": "a", "x": 9})
        assert [one.attributes["n"] for one in await take(results, 2)] == [1, 2]
        with pytest.raises(RefusedError, match="'c' is already defined, as 'x is number then show"):
            await client.define("c", HIGH)
        await client.define("c", HIGH, replace=True)
        assert await valid(client, "c") == []
        await client.publish({"station": "a", "x": 9})
        assert [one.what for one in await take(results, 2)] == ["restarted", "entered"]
        await results.close()
        await client.undefine("c")
        await client.undefine("c")
        assert await client.conditions() == []
        assert not any(gauge(cluster, name) for name in ("valid_publications", "durable_sessions", "folds"))


@simulated
async def test_a_chain_takes_the_results_that_it_names_and_nothing_else():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect() as client:
        await asyncio.gather(client.define("high", HIGH), client.define("all", show="count() as n"))
        await client.define("alarms", "what == 'entered'", of="high", show="count() as n")
        await client.publish_many([{"station": "a", "x": x} for x in (9, 1, 9)])
        await client.publish({"condition": "high", "what": "entered"})
        assert [(await valid(client, name))[0].attributes["n"] for name in ("alarms", "all")] == [2, 4]
        with pytest.raises(RefusedError, match="high of alarms of high"):
            await client.define("high", HIGH, of="alarms", replace=True)
        with pytest.raises(RefusedError, match="used by 'alarms'"):
            await client.undefine("high")
        assert [(one.name, one.of) for one in await client.conditions()][:2] == [("alarms", ("high",)), ("all", ())]


@pytest.mark.parametrize(
    ("name", "text", "of", "message"),
    [
        ("", HIGH, (), "cannot name a condition"),
        ("shared:1", HIGH, (), "cannot name a condition"),
        ("é" * 51, HIGH, (), "1 to 100 bytes"),
        ("c", "x > 1", (), "needs a rule"),
        ("c", "x > then every 1s", (), "position 4"),
        ("c", "x > $limit then every 1s", (), "belongs to one client"),
        pytest.param("c", f"x == '{'a' * 2_000_000}' then every 1s", (), "the limit is 4096", id="long"),
        ("c", HIGH, "c", "c of c"),
        ("c", HIGH, "nothing", "no such condition"),
        ("c", HIGH, [f"c{n}" for n in range(17)], "the limit is 16"),
        ("c", "condition == 'high' then every 1s", (), "of='high'"),
        ("c", "condition == 'low' then every 1s", "high", "never true for the results of high"),
    ],
)
@simulated
async def test_what_cannot_be_defined_is_refused_with_the_reason(name, text, of, message):
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("high", HIGH)
        with pytest.raises((FilterError, RefusedError), match=message):
            await client.define(name, text, of=of)
        assert [one.name for one in await client.conditions()] == ["high"]


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (Config(folding=FoldingSettings(conditions=1)), "as many as folding.conditions"),
        (Config(durable=Durable(sessions=1)), "cannot run: 1 durable sessions"),
    ],
)
@simulated
async def test_one_condition_too_many(config, message):
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("one", HIGH)
        with pytest.raises(RefusedError, match=message):
            await client.define("two", HIGH)
        with pytest.raises(RefusedError, match=message):
            await client.subscribe(f"{HIGH} shared")
        await client.undefine("one")
        await client.define("two", HIGH)


@simulated
async def test_a_rule_beyond_its_limit_fails_visibly_and_can_be_started_again():
    async with LocalCluster(config=Config(folding=FoldingSettings(parts=3))) as cluster, cluster.connect() as client:
        await client.define("c", top=1, by="x asc", within="1h")
        results = await client.subscribe("condition == 'c'")
        await client.publish_many([{"x": x} for x in range(5)])
        _, ended = await take(results, 2)
        (failed,) = await client.conditions()
        assert (ended.what, failed.state, failed.reason) == ("ended", "failed", ended.attributes["reason"])
        assert cluster._assembly.coordinator.gauges()["conditions_stopped"] == 1
        assert await valid(client, "c") == []
        await client.define("c", top=1, by="x asc", within="1h")
        assert (await anext(results)).what == "restarted"


@simulated
async def test_results_of_the_largest_readings_and_of_overflowing_sums_are_published():
    config = Config(client_limits=ClientLimits(frame_bytes=4096, attributes=12, string_bytes=3900))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("wide", when="x > 0", per="text, x")
        await client.define("sum", show="sum(x) as x")
        for _ in range(2):
            await client.publish({"text": "a" * 3900, "x": 1e308} | {f"a{n}": n for n in range(10)})
        assert [one.what for one in await valid(client, "wide")] == ["entered"]
        assert [one.attributes.get("x") for one in await valid(client, "sum")] == [None]


@simulated
async def test_a_condition_with_a_full_queue_does_not_wait_for_its_own_results():
    config = Config(flow=Flow(queue_messages=2, publish_window=4))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("echo", only="x >= 0")
        await client.publish_many([{"x": x} for x in range(50)])
        assert [one.number for one in await valid(client, "echo")] == [50]
        exit_point = cluster._assembly.roles[Peer(EXIT_POINT, 0)]
        assert exit_point.machine.gauges()["notifications"] == 50  # the readings alone


@simulated
async def test_a_condition_whose_session_is_lost_restarts_and_reports_it():
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", COUNT)
        await client.publish({"station": "a", "x": 1})
        results = await client.subscribe("condition == 'c'")
        parts = machine_of(cluster, Peer(CONNECTION_POINT, 0)).parts
        session = parts.table.by_client_id["condition/c"]
        parts.older_logins.take_over(session, same_instance=True)
        parts.durable_sessions.end(session, "removed")
        assert (await anext(results)).what == "restarted"
        assert await valid(client, "c") == []


@simulated
async def test_no_client_acts_in_the_name_of_a_condition():
    async with LocalCluster() as cluster:
        with pytest.raises((ConnectionLostError, RefusedError), match="belong to defined conditions"):
            await cluster.connect("condition/c")
        for act in (
            lambda client: client.publish({"x": 1}, valid_for=60, key=f"{KEY_PREFIX}1"),
            lambda client: client.unpublish(key=f"{KEY_PREFIX}1"),
        ):
            with pytest.raises(ConnectionLostError, match="belongs to a condition"):
                async with cluster.connect() as client:
                    await act(client)


@simulated
async def test_configured_conditions_follow_the_configuration_and_keep_their_state():
    chain = {"of": "count", "filter": "n > 1 then at_most 1 within 1h"}
    config = config_from({"conditions": {"chain": chain, "count": COUNT}})
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.publish_many([{"station": "a", "x": 1}] * 2)
        assert [one.attributes["n"] for one in await valid(client, "chain")] == [2]
        with pytest.raises(RefusedError, match="configuration"):
            await client.undefine("chain")
        await client.define("own", HIGH)
        cluster._assembly._config = config_from({"conditions": {"count": COUNT}})
        restart_coordinator(cluster)
        await states_are(cluster, "running", "running")
        await client.publish({"station": "a", "x": 1})
        assert [one.attributes["n"] for one in await valid(client, "count")] == [3]
        assert await valid(client, "chain") == []


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("b: x > 1 then when x > 2", r":3: conditions.b: .*needs 'per'"),
        ("b: {of: c, filter: x > 1 then every 1s}", r":3: conditions.b: 'of' names 'c'"),
        ("b: {of: [a, b], filter: x > 1 then every 1s}", r":3: conditions.b: .*b of b"),
        ("b: {of: a}", r":3: conditions.b: .*filter"),
        ("b: {of: a, filtre: x}", r":3: conditions.b.filtre: no such key"),
    ],
)
def test_a_mistake_in_the_configuration_names_its_line(tmp_path, line, message):
    path = tmp_path / "broker.yaml"
    path.write_text(f"conditions:\n  a: {HIGH}\n  {line}\n")
    with pytest.raises(ConfigError, match=message):
        load_config(path)
