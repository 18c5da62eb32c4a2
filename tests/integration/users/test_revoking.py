"""Everything that holds a login obeys its end or change, and a new user with an old name inherits nothing."""

import asyncio
import json
import time

import pytest

from actors.broker.storage import users_file
from cluster import connect
from cluster.client.address import parse_url, tcp_connector
from cluster.config import ClientLimits, Config, Layers
from cluster.errors import ConnectionLostError
from cluster.messages import Users
from cluster.mqtt.packets import DisconnectPacket
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.uplink.settings import BrokerSettings
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.gate import ENDED, Gate, LoginRequest
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.links import linked
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.mqtt.device import Device
from tests.support.sinks import Receiver, publish, running
from tests.support.waiting import take, until

OLD, NEW = str(stored_secret("old")), str(stored_secret("new"))


def users(**ana):
    roles = {"all": {"publish": "all", "receive": "all", "define": "all"}}
    listed = {"boss": {"role": "all", "secrets": [OLD]}}
    return {"roles": roles, "users": listed | ({"ana": {"role": "all", "secrets": [OLD], **ana}} if ana else {})}


async def apply_users(broker, directory):
    """Put the users file in force, as `kittiwake user` does."""
    await broker.admin.users(encode(users_file.UsersReader(directory / "users.yaml").read()))
    while (await broker.admin.users())["waiting"]:
        await asyncio.sleep(0.01)


@conversation
async def test_a_replaced_secret_ends_its_connections():
    async with LocalCluster(users=users(id="a")) as cluster:
        secret = ["old"]
        fixed = await cluster.connect(user="ana", password="old")
        renewing = await cluster.connect(user="ana", password=lambda: secret[0])
        device = await Device().connect(await cluster.listen_mqtt(), username="ana", password=b"old")
        stream = await fixed.subscribe("exists n")
        await cluster.change_users(users(id="a", secrets=[NEW, OLD]))
        await fixed.publish({"m": 1})
        secret[0] = "new"
        await cluster.change_users(users(id="a", secrets=[NEW]))
        assert (await device.get(DisconnectPacket)).reason == Reason.NOT_AUTHORIZED
        with pytest.raises(ConnectionLostError, match="secret of this login has been replaced"):
            await stream.take(1)
        await renewing.publish({"n": 1})
        await asyncio.gather(fixed.close(), renewing.close(), Device.close_all())


@pytest.mark.full
@conversation
async def test_a_kept_secret_ends_its_connections_when_it_expires():
    async with LocalCluster(users=users(id="a")) as cluster:
        client = await cluster.connect(user="ana", password="old")
        stream = await client.subscribe("exists n")
        kept = stored_secret("old")._replace(until_ms=1000 * (int(time.time()) + 2))
        await cluster.change_users(users(id="a", secrets=[NEW, str(kept)]))
        with pytest.raises(ConnectionLostError, match="replaced"):
            await stream.take(1)
        await client.close()


def test_a_replaced_certificate_ends_its_login():
    def install(certificate):
        gate.install(Users(1, encode(UsersDocument({"r": Role()}, {"ana": User("r", certificate=certificate)}))))

    gate = Gate()
    install("one.example")
    login = gate.login(LoginRequest("", "", "/1", certificate_name="one.example"), 0)
    assert gate.current(login, 0) == login.permission
    install("two.example")
    assert gate.current(login, 0) == ENDED


async def leave_state(ana):
    await ana.subscribe("exists n")
    await ana.define("ana/high", "exists n then when n > 1 per all")
    await ana.close()


async def state_of(ana):
    async with ana:
        return len(ana.held), len(await ana.conditions())


@pytest.mark.parametrize(
    ("versions", "inherited"),
    [
        ([{}, {"id": ""}], 0),
        ([{"id": "b"}], 0),
        ([{"id": ""}, {"id": "a"}], 1),
        ([{"id": "a", "disabled": True}, {"id": "a"}], 1),
    ],
)
def test_only_the_same_user_gets_the_sessions_and_conditions(versions, inherited):
    async def run():
        async with LocalCluster(users=users(id="a")) as cluster:
            await leave_state(await cluster.connect("/1", user="ana", durable=True))
            for ana in versions:
                await cluster.change_users(users(**ana))
            assert await state_of(cluster.connect("/1", user="ana", durable=True)) == (inherited, inherited)

    asyncio.run(run())


@pytest.mark.full
@conversation
async def test_a_user_who_is_replaced_while_the_broker_is_down_leaves_nothing(tmp_path):
    login = {"client_id": "/1", "user": "ana", "password": "old", "durable": True}
    for id, expected in (("a", None), ("a", (1, 1)), ("b", (0, 0))):
        users_file.write_users(tmp_path / "users.yaml", json.dumps(users(id=id)))
        async with edge_broker(tmp_path) as broker:
            if expected is None:
                await leave_state(await connect(broker.url, **login))
            else:
                assert await state_of(connect(broker.url, **login)) == expected


@conversation
async def test_a_narrowed_role_applies_to_what_a_sink_holds(tmp_path):
    write_users(tmp_path, ana={"receive": "all"}, sensor={"publish": "all"})
    (tmp_path / "ana").write_text("ana")
    async with Receiver(lambda _: 503) as receiver:
        own = {"filter": "exists n", "webhook": {"url": receiver.url}, "user": "ana"}
        sinks = {"own": own | {"password_file": str(tmp_path / "ana")}}
        async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "own"):
            await publish(broker, [{"n": n} for n in range(400)], user="sensor", password="sensor")
            await until(lambda: receiver.requests)
            write_users(tmp_path, ana={"receive": "n == 7 or n == 399"}, sensor={"publish": "all"})
            await apply_users(broker, tmp_path)
            receiver.respond = lambda request: 503 if request.attributes["n"] == 0 else 200
            await until(lambda: 399 in receiver.numbers)
            assert receiver.numbers == [7, 399]


@pytest.mark.parametrize("receive", ["n >= 8", "n * 2 >= 16"])
@conversation
async def test_a_narrowed_role_applies_to_the_outbox_of_a_link(tmp_path, receive):
    home = tmp_path / "home"
    home.mkdir()
    write_users(home, out={"receive": "all"}, sensor={"publish": "all"})
    (tmp_path / "secret").write_text("out")
    async with (
        edge_broker(home) as source,
        edge_broker(tmp_path / "there") as there,
        connect(there.url) as reader,
        FaultProxy(tcp_connector(*parse_url(there.url)[0])) as line,
    ):
        settings, readings = BrokerSettings(source.url, "out", str(tmp_path / "secret")), await reader.subscribe("true")
        for _ in range(100):
            line.cut(up=1)
        async with linked(tmp_path / "link", settings, line.url, sends_all=True) as link:
            await publish(source, [{"n": n} for n in range(10)], user="sensor", password="sensor")
            await until(lambda: link.forward.status().waiting == 10)
            write_users(home, out={"receive": receive}, sensor={"publish": "all"})
            await apply_users(source, home)
            line.heal()
            assert [one.attributes["n"] for one in await take(readings, 2)] == [8, 9]
            assert link.forward.status().withheld == {"permission": 8}


@conversation
async def test_one_user_can_reach_the_limit_of_sources_without_excluding_the_others():
    config = Config(client_limits=ClientLimits(cluster_sources=4), layers=Layers(connection_points=2))
    async with (
        LocalCluster(config=config, users=users(id="a")) as cluster,
        cluster.connect(user="ana") as near,
        cluster.connect(user="ana", connection_point=1) as far,
        cluster.connect(user="boss") as boss,
    ):
        sources = [await client.advertise(no2=float) for client in (near, far, near, far, near, far, boss, boss)]
        assert [source.wanted for source in sources] == [False] * 4 + [True, True, False, True]
