"""Uplinks and links send what their destination stores, although nobody subscribes to it."""

import contextlib

import pytest

from actors.tools.commands.link import run_link
from cluster import connect
from cluster.client.address import parse_url, tcp_connector
from cluster.errors import ConfigError
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.gateway import gateway
from tests.support.brokers.links import linked
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.waiting import take, until

STORES_ALL = {"output": {"path": "output", "all": True}}


@contextlib.asynccontextmanager
async def forwarding(kind, directory, home, url, *, only_wanted=False):
    """Run a gateway's uplink or a link, and yield it once its own broker keeps readings for it."""
    if kind == "link":
        async with linked(directory / "link", home.url, url, name="city", only_wanted=only_wanted) as link:
            yield link.forward
    else:
        async with gateway(directory, home, url, outbox={"send": "wanted"} if only_wanted else None) as (up, _):
            await up.subscribed()
            yield up


async def has_heard(uplink):
    await until(lambda: uplink.status().interest_is_current and uplink._machine.destination.reports_interest)
    await until(lambda: uplink._machine.source.is_current)


async def stored_at(broker, count):
    async with connect(broker.url) as reader:
        past = await reader.subscribe("exists n", since=3600, partial=True, wakes=False)
        return [one.attributes["n"] for one in await take(past, count)]


@pytest.mark.parametrize("kind", ["gateway", "link"])
@pytest.mark.parametrize("storage", [STORES_ALL, {"pipeline": {"to": "lake"}}], ids=["output", "pipeline"])
@conversation
async def test_readings_without_a_subscriber_are_stored(tmp_path, kind, storage):
    async with (
        edge_broker(tmp_path / "city", **storage) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        forwarding(kind, tmp_path, home, city.url) as uplink,
    ):
        await has_heard(uplink)
        assert uplink.status().interest == "true"
        await sensor.publish_many([{"n": n} for n in range(20)])
        assert await stored_at(city, 20) == list(range(20))


@pytest.mark.parametrize("kind", ["gateway", "link"])
@conversation
async def test_readings_from_before_the_first_contact_and_from_an_outage_are_stored(tmp_path, kind):
    async with (
        edge_broker(tmp_path / "city", **STORES_ALL) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
    ):
        reach, is_up = tcp_connector(*parse_url(city.url)[0]), False

        async def reach_if_up(factory):
            if not is_up:
                raise ConnectionRefusedError("the line is down")
            return await reach(factory)

        async with FaultProxy(reach_if_up) as line:
            for first in (0, 10):
                is_up = False
                async with forwarding(kind, tmp_path, home, line.url) as uplink:
                    await sensor.publish_many([{"n": n} for n in range(first, first + 10)])
                    await until(lambda: uplink.status().waiting == 10)
                    is_up = True
                    await until(lambda first=first: uplink.status().sent == first + 10)
                    await has_heard(uplink)
        assert await stored_at(city, 20) == list(range(20))


@conversation
async def test_a_gateway_sends_what_a_cluster_behind_a_link_stores(tmp_path):
    async with (
        edge_broker(tmp_path / "country", **STORES_ALL) as country,
        edge_broker(tmp_path / "city") as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        forwarding("link", tmp_path, city, country.url) as link,
    ):
        await has_heard(link)
        async with forwarding("gateway", tmp_path, home, city.url) as uplink:
            await has_heard(uplink)
            await sensor.publish({"n": 1})
            assert await stored_at(country, 1) == [1]


@pytest.mark.parametrize("kind", ["gateway", "link"])
@pytest.mark.parametrize(("storage", "only_wanted"), [(STORES_ALL, True), ({"output": {"path": "output"}}, False)])
@conversation
async def test_only_subscriptions_count_on_request_or_if_nothing_else_is_stored(tmp_path, kind, storage, only_wanted):
    async with (
        edge_broker(tmp_path / "city", **storage) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        connect(city.url) as ana,
    ):
        high = await ana.subscribe("n > 5")
        async with forwarding(kind, tmp_path, home, city.url, only_wanted=only_wanted) as uplink:
            await has_heard(uplink)
            await sensor.publish_many([{"n": 1}, {"n": 9}])
            await take(high, 1)
            assert await stored_at(city, 1) == [9]


@conversation
async def test_privacy_rules_hold_for_stored_readings(tmp_path):
    (rules := tmp_path / "rules.yaml").write_text("privacy: {never: n < 5}")
    async with (
        edge_broker(tmp_path / "city", **STORES_ALL) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        linked(tmp_path / "link", home.url, city.url, rules) as link,
    ):
        await has_heard(link.forward)
        await sensor.publish_many([{"n": 1}, {"n": 9}])
        assert await stored_at(city, 1) == [9]


@conversation
async def test_a_source_that_asks_to_sleep_is_not_woken_by_the_output(tmp_path):
    async with edge_broker(tmp_path, **STORES_ALL) as city, connect(city.url) as sensor:
        source = await sensor.advertise(n=(0, 10))
        await until(lambda: not source.wanted)


@conversation
async def test_a_link_cannot_send_both_all_and_only_the_wanted_readings(tmp_path):
    with pytest.raises(ConfigError, match="--all and --wanted"):
        async with linked(tmp_path, "127.0.0.1", "127.0.0.1:1", sends_all=True, only_wanted=True):
            pass


@pytest.mark.parametrize("only_wanted", [False, True])
@conversation
async def test_a_placed_report_replaces_stored_readings_only_on_request(tmp_path, only_wanted):
    report = {"filter": "exists n then show sum(n) every 1d per all late 1h", "place": "gateways"}
    async with (
        edge_broker(tmp_path / "city", conditions={"total": report}, **STORES_ALL) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        forwarding("gateway", tmp_path, home, city.url, only_wanted=only_wanted) as uplink,
    ):
        await has_heard(uplink)
        await sensor.publish({"n": 1})
        if only_wanted:
            await until(lambda: uplink.status().summarised == 1)
        else:
            assert await stored_at(city, 1) == [1]
            assert "upstream stores every reading" in uplink.status().summary_note


@conversation
async def test_the_source_keeps_collecting_for_a_link_that_is_stopped_over_a_weekend(tmp_path):
    async with (
        edge_broker(tmp_path / "city") as city,
        edge_broker(tmp_path / "home") as home,
        linked(tmp_path / "link", home.url, city.url),
    ):
        (session,) = (
            one
            for shell in home.supervisor.connection_points
            for one in shell.handler.machine.parts.table.sessions.values()
            if "/link/to/" in one.client_id
        )
        assert session.durable.expires_s == 30 * 86_400
    (option,) = (one for one in run_link.params if one.name == "session_expiry")
    assert option.default == "30d"
