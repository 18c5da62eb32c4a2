"""Links between real brokers, with real sockets and files."""

import contextlib
from itertools import permutations

import pytest

from cluster import connect
from cluster.client.address import parse_url, tcp_connector
from cluster.connection_point.interest import own_sources
from cluster.errors import ConfigError
from cluster.language import parse
from cluster.uplink.settings import BrokerSettings
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.links import home_filters, linked, subscribed_to
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.waiting import take, until


@pytest.fixture(autouse=True)
def quick_interest(monkeypatch):
    monkeypatch.setattr(own_sources, "NARROW_MS", 50)
    monkeypatch.setattr(own_sources, "FILTER_GAP_MS", 50)


@pytest.mark.full
@conversation
async def test_three_clusters_in_a_ring_deliver_each_reading_once_and_no_interest_remains(tmp_path):
    names = ["madrid", "valencia", "sevilla"]
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        brokers = {name: await enter(edge_broker(tmp_path / name, name=name)) for name in names}
        clients = {name: await enter(connect(brokers[name].url, client_id=f"{name}-station")) for name in names}
        links = [
            await enter(linked(tmp_path / f"{one}-{other}", brokers[one].url, brokers[other].url))
            for one, other in permutations(names, 2)
        ]
        subscriptions = {name: await clients[name].subscribe("no2 > 40") for name in names}
        for name in names:
            await subscribed_to(brokers[name], "no2 > 40", links=2)
        for name in names:
            await clients[name].publish_many([{"city": name, "no2": value} for value in range(100)])
        for name in names:
            received = await take(subscriptions[name], 3 * 59)
            for city in names:
                own = [one for one in received if one.attributes["city"] == city]
                assert [one.attributes["no2"] for one in own] == list(range(41, 100))
                cluster = brokers[city].coordinator.status()["id"]
                origin = None if city == name else (cluster, f"{city}-station", clients[city].instance, 42)
                assert (own[0].origin and own[0].origin[:4]) == origin
        for name in names:
            await subscriptions[name].close()
        await until(lambda: all(home_filters(one) == [] for one in brokers.values()))
        statuses = [one.forward.status() for one in links]
        assert {(one.interest, one.taken, one.sent, one.waiting) for one in statuses} == {(None, 59, 59, 0)}


@pytest.mark.full
@conversation
async def test_roles_and_rules_guard_the_border_and_a_cut_with_a_restart_loses_nothing(tmp_path):
    for name in ("madrid", "valencia"):
        (tmp_path / name).mkdir()
    write_users(tmp_path / "madrid", out={"receive": "public == true"}, station={"publish": "all"})
    link_role = {"publish": "no2 < 1000", "carry": True, "interest": "filter"}
    write_users(tmp_path / "valencia", madrid=link_role, ana={"receive": "all"})
    for name in ("out", "madrid"):
        (tmp_path / f"{name}.secret").write_text(name)
    (tmp_path / "rules.yaml").write_text("privacy: {without: [owner]}")
    async with (
        edge_broker(tmp_path / "madrid") as madrid,
        edge_broker(tmp_path / "valencia") as valencia,
        connect(madrid.url, user="station", password="station") as station,
        connect(valencia.url, user="ana", password="ana") as ana,
        FaultProxy(tcp_connector(*parse_url(valencia.url)[0])) as line,
    ):

        def link(url):
            home = BrokerSettings(madrid.url, "out", str(tmp_path / "out.secret"))
            there = BrokerSettings(url, "madrid", str(tmp_path / "madrid.secret"))
            return linked(tmp_path / "link", home, there, tmp_path / "rules.yaml", name="valencia")

        async def publish(values):
            await station.publish_many([{"no2": one, "public": one % 2 == 0, "owner": "Eva"} for one in values])

        readings = await ana.subscribe("no2 > 40")
        async with link(valencia.url):
            await subscribed_to(madrid, "no2 > 40")
            await publish([2000, *range(100)])
        await publish(range(100, 300))
        line.cut(up=900)
        async with link(line.url) as second:
            await publish(range(300, 400))
            received = await take(readings, len(range(42, 400, 2)))
            await until(lambda: second.forward.status().sent == len(received))
            ((refused, reason),) = await second.forward.refused()
    assert [one.attributes["no2"] for one in received] == list(range(42, 400, 2))
    assert not any("owner" in one.attributes for one in received)
    assert received[0].publisher == f"madrid/link/{received[0].origin.cluster}"
    assert (refused.attributes["no2"], "publishes only" in reason) == (2000, True)


@pytest.mark.full
@conversation
async def test_only_readings_that_always_cross_stay_retained(tmp_path):
    async with (
        edge_broker(tmp_path / "madrid") as madrid,
        edge_broker(tmp_path / "valencia") as valencia,
        connect(madrid.url) as station,
        connect(valencia.url) as ana,
        connect(madrid.url, client_id="kittiwake/ngsi") as service,
    ):
        await service.publish({"kind": "config", "n": 7}, valid_for=600, key="ngsi#writer")
        for kind in ("config", "air"):
            await station.publish({"kind": kind, "n": 1}, valid_for=600, key=kind)
        async with linked(tmp_path / "link", madrid.url, valencia.url, retained=parse('kind == "config"')) as link:
            await until(lambda: link.forward.status().sent == 1)
            live = await ana.subscribe("n > 0")
            await subscribed_to(madrid, "n > 0")
            for kind in ("config", "air"):
                await station.publish({"kind": kind, "n": 2}, valid_for=600, key=kind)
            assert [one.attributes["n"] for one in await take(live, 2)] == [2, 2]
            await until(lambda: link.forward.status().sent == 3)
        late = await ana.subscribe("exists kind", initial="valid")
        await ana.publish({"kind": "end", "n": 0})
        assert [(one.attributes["kind"], one.attributes["n"]) for one in await take(late, 2)] == [
            ("config", 2),
            ("end", 0),
        ]


@pytest.mark.parametrize(
    ("source", "destination", "options", "message"),
    [
        ("mqtt://127.0.0.1", "mqtt://127.0.0.1:1", {"topics": ["#"]}, "must be a Kittiwake cluster"),
        ("mqtt://127.0.0.1", "127.0.0.1", {}, "needs --topic"),
        ("127.0.0.1", "ws://127.0.0.1", {}, "not with ws://"),
        ("127.0.0.1", "mqtt://a:b@127.0.0.1", {}, "has an @"),
        ("127.0.0.1", "mqtt://127.0.0.1", {"topics": ["a/#/b"]}, "'a/#/b' is invalid"),
        ("127.0.0.1", "127.0.0.1:1", {"back_topics": ["a"]}, "each one runs a link"),
        ("127.0.0.1", "127.0.0.1:1", {"prefix": "+/"}, "cannot begin a topic"),
        ("127.0.0.1", "127.0.0.1:1", {"filter": parse("exists origin.cluster")}, "crosses only one link"),
        ("127.0.0.1", "mqtt://127.0.0.1", {"topics": ["a/+"], "back_topics": ["+/b/#"], "mqtt_version": 4}, "overlap"),
    ],
)
@conversation
async def test_contradictory_options_are_refused_before_connecting(tmp_path, source, destination, options, message):
    with pytest.raises(ConfigError, match=message):
        async with linked(tmp_path, source, destination, **options):
            pass


@conversation
async def test_a_link_to_its_own_cluster_sends_nothing_and_reports_why(tmp_path):
    async with (
        edge_broker(tmp_path / "madrid") as broker,
        linked(tmp_path / "link", broker.url, broker.url, sends_all=True) as link,
        connect(broker.url) as station,
    ):
        await station.publish({"no2": 50})
        await until(lambda: link.forward.status().taken and "is the source cluster" in link.forward.status().trouble)
        assert (link.forward.status().connected, link.forward.status().sent) == (False, 0)
