"""A gateway between two real brokers, with real sockets and files."""

import contextlib

import pytest

from actors.broker.edge.control import uplink_flow
from actors.broker.uplink.connection import Dialer
from cluster import connect
from cluster.client.address import parse_url, tcp_connector
from cluster.errors import ConfigError
from cluster.health.verdict import faults_of
from cluster.uplink.settings import BrokerSettings
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.gateway import gateway
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.waiting import take, until


@contextlib.asynccontextmanager
async def brokers(tmp_path):
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city:
        yield home, city


@pytest.mark.full
@conversation
async def test_a_backlog_survives_a_restart_and_resets_of_the_line(tmp_path):
    async with brokers(tmp_path) as (home, city), connect(home.url, client_id="meter") as meter:
        async with FaultProxy(tcp_connector(*parse_url(city.url)[0])) as gone:
            pass
        async with gateway(tmp_path, home, gone.url) as first:
            await first.up.subscribed()
            await meter.publish_many([{"n": n, "topic": "power"} for n in range(600)])
            await until(lambda: first.up.status().waiting == 600 and "refused" in first.up.status().trouble)
        assert (tmp_path / "outbox.db").stat().st_mode & 0o777 == 0o600
        async with connect(city.url) as reader, FaultProxy(tcp_connector(*parse_url(city.url)[0])) as line:
            readings = await reader.subscribe("exists n")
            line.cut(up=700)
            line.cut(up=1500)
            async with gateway(tmp_path, home, line.url) as second:
                await meter.publish({"n": 600})
                got = await take(readings, 601)
                await until(lambda: second.up.status().sent == 601)
                assert (await second.up.sent())[-1].attributes["n"] == 600
        assert line.accepted >= 3
        assert [one.attributes["n"] for one in got] == list(range(601))
        assert (got[0].publisher, got[0].attributes["topic"], got[0].attributes["edge.publisher"]) == (
            "house-7",
            "house-7/power",
            "meter",
        )
        assert got[0].attributes["edge.time"] < got[0].time


@pytest.mark.full
@conversation
async def test_commands_come_down_and_nothing_returns(tmp_path):
    async with (
        brokers(tmp_path) as (home, city),
        connect(home.url) as device,
        connect(city.url) as operator,
        gateway(tmp_path, home, city.url, down=['topic starts_with "house-7/"']) as both,
    ):
        here, there = await device.subscribe("exists n"), await operator.subscribe("exists n")
        await both.up.subscribed()
        await both.down.subscribed()
        await until(lambda: both.up.status().interest_is_current)
        await there.awake()
        for n in (0, 2):
            await operator.publish({"topic": "house-7/valve", "n": n})
            await device.publish({"topic": "state", "n": n + 1})
            assert sorted((one.attributes["n"], one.attributes["topic"]) for one in await take(here, 2)) == [
                (n, "valve"),
                (n + 1, "state"),
            ]
            assert sorted(one.attributes["n"] for one in await take(there, 2)) == [n, n + 1]
        await until(lambda: both.up.status().sent == both.down.status().sent == 2)
        assert both.up.status().taken == both.down.status().taken == 2


@pytest.mark.full
@conversation
async def test_a_refused_login_keeps_the_outbox_and_a_refused_reading_is_kept(tmp_path):
    (tmp_path / "city").mkdir()
    role = {"publish": "n != 1", "carry": True, "receive": "none"}
    write_users(tmp_path / "city", ana=role, bo={"receive": "all"})
    secret = tmp_path / "secret"
    secret.write_text("wrong\n")
    async with (
        brokers(tmp_path) as (home, city),
        connect(home.url) as meter,
        connect(city.url, user="bo", password="bo") as reader,
        gateway(tmp_path, home, city.url, user="ana", password_file=str(secret), outbox={"send": "all"}) as both,
    ):
        readings = await reader.subscribe("exists n")
        await both.up.subscribed()
        await meter.publish_many([{"n": n} for n in range(3)])
        await until(lambda: "the login was refused" in both.up.status().trouble and both.up.status().waiting == 3)
        secret.write_text("ana\n")
        assert [(one.attributes["n"], one.publisher) for one in await take(readings, 2)] == [
            (0, "ana/house-7"),
            (2, "ana/house-7"),
        ]
        await until(lambda: both.up.status().refused == 1)
        [(reading, reason)] = await both.up.refused()
        assert (reading.attributes, reason[:10]) == ({"n": 1}, "permission")
        assert faults_of([uplink_flow("uplink", "up", both.up.status())])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"url": "kittiwake://127.0.0.1:1", "ca": "ca.pem"}, "must begin with kittiwakes://"),
        ({"url": "kittiwakes://127.0.0.1:1", "certificate": "a.pem"}, "needs both"),
        ({"url": "http://127.0.0.1:1"}, "does not begin with"),
    ],
)
def test_unusable_upstream_settings_are_explained(settings, message):
    with pytest.raises(ConfigError, match=message):
        Dialer.to(BrokerSettings(**settings))


@pytest.mark.slow
@conversation
async def test_a_timer_fires_for_a_quiet_gateway_and_waits_for_one_that_is_cut(tmp_path):
    async with (
        edge_broker(tmp_path / "home") as home,
        edge_broker(tmp_path / "city", folding={"grace_ms": 100}) as city,
        connect(home.url) as door,
        connect(city.url) as reader,
    ):
        alarms = await reader.subscribe("exists open then when open == true lasting 1s per door")
        seen = await reader.subscribe("exists open")
        async with gateway(tmp_path, home, city.url) as first:
            await first.up.subscribed()
            await door.publish({"door": "quiet", "open": True})
            assert [(one.what, one.per) for one in await take(alarms, 1)] == [("entered", "quiet")]
            await door.publish_many([{"door": "closed", "open": True}, {"door": "open", "open": True}])
            await take(seen, 3)
        await door.publish({"door": "closed", "open": False})
        await reader.publish({"door": "local", "open": True})
        assert [one.per for one in await take(alarms, 1)] == ["local"], "its timer is the latest of the three"
        async with gateway(tmp_path, home, city.url):
            found = await take(alarms, 1)
        assert [(one.per, round(one.at - one.attributes["edge.time"], 3)) for one in found] == [("open", 1)]


@pytest.mark.slow
@conversation
async def test_a_report_with_late_waits_for_the_backlog_of_a_gateway(tmp_path):
    async with (
        edge_broker(tmp_path / "home") as home,
        edge_broker(tmp_path / "city", folding={"grace_ms": 100}) as city,
        connect(home.url) as meter,
        connect(city.url) as reader,
    ):
        rule = "exists x then show sum(x) as x every 1s per k late "
        patient, hasty = await reader.subscribe(rule + "1h"), await reader.subscribe(rule + "1s")
        async with gateway(tmp_path, home, city.url) as first:
            await first.up.subscribed()
            await meter.publish({"k": "a", "x": 1})
            await take(hasty, 1)
            assert [one.attributes for one in await take(patient, 1)] == [{"x": 1}]
        await meter.publish({"k": "a", "x": 2})
        await reader.publish({"k": "b", "x": 3})
        assert [one.attributes for one in await take(hasty, 1)] == [{"x": 3, "missing_gateways": 1}]
        async with gateway(tmp_path, home, city.url):
            assert [one.attributes for one in await take(patient, 2)] == [{"x": 2}, {"x": 3}]
