"""The single-process broker, through real sockets and files."""

import asyncio
import itertools

import aiomqtt
import pytest

from actors.broker.startup.run_files import running_at
from cluster import connect
from cluster.errors import ConfigError, KittiwakeError
from cluster.users.secrets import internal_secret
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.conversation import conversation


@conversation
async def test_an_mqtt_reading_reaches_a_filter_and_commands_find_the_broker(tmp_path):
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        subscription = await client.subscribe("t > 20")
        async with aiomqtt.Client("127.0.0.1", broker.mqtt_port) as device:
            for value in (19, 21):
                await device.publish("kitchen", f'{{"t": {value}}}', qos=1)
        assert (await anext(subscription)).attributes["t"] == 21
        assert running_at(tmp_path).run.endpoints == [broker.url]
        assert (await broker.admin.status())["state"] == "serving"
        with pytest.raises(KittiwakeError, match="is in use by cluster 'local'"):
            async with edge_broker(tmp_path):
                pass
    assert running_at(tmp_path) is None


@conversation
async def test_durable_sessions_and_retained_readings_survive_a_restart(tmp_path):
    async with edge_broker(tmp_path) as broker:
        async with connect(broker.url, client_id="logger", durable=True) as logger:
            await logger.subscribe("exists n")
        async with connect(broker.url) as sensor:
            await sensor.publish({"n": 1}, valid_for=3600)
    async with edge_broker(tmp_path) as broker:
        async with connect(broker.url, client_id="logger", durable=True) as logger:
            assert (await anext(await logger.subscribe("exists n"))).attributes["n"] == 1
        async with connect(broker.url) as late:
            assert (await anext(await late.subscribe("exists n", initial="valid"))).attributes["n"] == 1


@pytest.mark.full(after=1)
@pytest.mark.parametrize("layer", ["connection_point", "access_point", "matcher", "exit_point"])
@conversation
async def test_a_slice_that_raises_is_replaced(tmp_path, layer):
    async with edge_broker(tmp_path) as broker:
        async with connect(broker.url, client_id="logger", durable=True) as logger, connect(broker.url) as sensor:
            subscription = await logger.subscribe("exists n")
            (shell,) = (shell for (peer, _), shell in broker.supervisor.shells.items() if peer.layer == layer)
            shell.act(lambda: 1 / 0)
            await sensor.publish({"n": 1})
            assert (await anext(subscription)).attributes["n"] == 1
        assert shell not in broker.supervisor.shells.values()


@conversation
async def test_settings_that_need_ray_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="autoscaler: not supported in a single process"):
        async with edge_broker(tmp_path, autoscaler="policy.yaml"):
            pass


@pytest.mark.full
@conversation
async def test_the_internal_user_keeps_its_session_when_users_are_added(tmp_path):
    def internal(broker, password):
        return connect(broker.url, user="kittiwake", password=password, client_id="kittiwake/own", durable=True)

    async with edge_broker(tmp_path) as broker, internal(broker, former := internal_secret(broker._secret)) as own:
        await own.subscribe("exists n")
    write_users(tmp_path, ana={"publish": "all"})
    async with edge_broker(tmp_path) as broker:
        async with connect(broker.url, user="ana", password="ana") as sensor:
            await sensor.publish({"n": 1})
        with pytest.raises(KittiwakeError, match="the name or the secret is wrong"):
            async with internal(broker, former):
                pass
        async with internal(broker, internal_secret(broker._secret)) as own:
            assert (await anext(await own.subscribe("exists n"))).attributes["n"] == 1


@conversation
async def test_a_cancelled_admin_request_ends_whenever_the_answer_arrives(tmp_path):
    async with edge_broker(tmp_path) as broker:
        for turns in itertools.count():
            request = asyncio.create_task(broker.admin.status())
            for _ in range(turns):
                await asyncio.sleep(0)
            if not request.cancel():
                break
            await asyncio.wait([request])
            assert request.cancelled(), "a task that polls the coordinator would never stop"


@conversation
async def test_a_restart_with_users_does_not_disconnect_the_conditions(tmp_path, caplog):
    write_users(tmp_path, ana={"receive": "all", "define": "all"})
    for _ in range(2):
        started = edge_broker(tmp_path, conditions={"high": "exists t then when t > 5 per all"})
        async with started as broker, connect(broker.url, user="ana", password="ana") as client:
            while [one.state for one in await client.conditions()] != ["running"]:
                await asyncio.sleep(0.01)
    assert "no longer allowed" not in caplog.text
