"""Subscriptions with `since` on a real broker: Parquet files, the reading process, sockets, users and restarts."""

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import uuid

import aiomqtt
import pytest
from msgspec.structs import replace

from actors.broker.storage.output_lock import join_output
from cluster import connect
from cluster.connection_point.past import replays
from cluster.errors import FilterError, RefusedError
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from tests.support.brokers.edge import edge_broker, edge_config, write_users
from tests.support.brokers.shells import PATIENT, Sockets
from tests.support.conversation import conversation
from tests.support.waiting import until

STORED = {"path": "output", "all": True}


async def numbers(subscription, count):
    return [(await anext(subscription)).attributes["n"] for _ in range(count)]


def crash(broker, layer):
    next(shell for (peer, _), shell in broker.supervisor.shells.items() if peer.layer == layer).act(lambda: 1 / 0)


@pytest.mark.full
@conversation
async def test_the_past_then_live_through_scaling_crashes_and_mqtt(tmp_path):
    stored = edge_broker(tmp_path, output=STORED, layers={"exit_points": 2})
    async with stored as broker, connect(broker.url) as client, connect(broker.url) as sensor:
        await sensor.publish_many({"n": n, "topic": "t/1"} for n in range(600))
        await broker.admin.scale(exit_points=1)
        await sensor.publish_many({"n": n, "topic": "t/1"} for n in range(600, 1200))
        subscription = await client.subscribe("n >= 100", since="1h")
        assert [one.attributes["n"] for one in await subscription.caught_up()] == list(range(100, 1200))
        for n, layer in enumerate(("exit_point", "connection_point"), 1200):
            crash(broker, layer)
            await sensor.publish({"n": n})
            live = await anext(subscription)
            assert (live.attributes["n"], live.initial) == (n, False)

        ended = await client.subscribe("n > 1197", since="1h", before="now")
        assert [(one.attributes["n"], one.initial) async for one in ended] == [(n, True) for n in range(1198, 1202)]
        words = "-m", "actors.cli", "sub", "n < 2", "--since", "1h", "--before", "now", "--url", broker.url
        printed = await asyncio.to_thread(subprocess.check_output, [sys.executable, *words])
        assert [json.loads(line)["n"] for line in printed.splitlines()] == [0, 1]
        warm = await client.subscribe("n < 4", show="sum(n) as total", within="1h", warm="1h")
        await sensor.publish({"n": 1})
        report = await anext(warm)
        assert (report.attributes["total"], report.number) == (7, 1)

        async with aiomqtt.Client("127.0.0.1", broker.mqtt_port) as device:
            await device.subscribe("where/n > 1198 since 1h/t/#", qos=1)
            await device.publish("t/2", b'{"n": 5000}', qos=1)
            messages = [await anext(device.messages) for _ in range(2)]
            assert [json.loads(one.payload) for one in messages] == [{"n": 1199}, {"n": 5000}]


@pytest.mark.full
@conversation
async def test_a_device_that_reconnects_between_two_logs_is_replayed_in_order_despite_a_fast_clock(tmp_path):
    layers = {"connection_points": 2, "exit_points": 2}
    async with edge_broker(tmp_path, output=STORED, layers=layers) as broker, connect(broker.url) as client:
        shells = {peer: shell for (peer, _), shell in broker.supervisor.shells.items()}
        writers = [shells[Peer(EXIT_POINT, slot)].output for slot in (0, 1)]
        stamp = writers[0]._release_clock.stamp
        writers[0]._release_clock.stamp = lambda epoch, now_us: stamp(epoch, now_us + 3_600_000_000)
        writers[0]._release_clock.stale_epoch = lambda now_us: 0
        count = 0
        while min(one._writer.next for one in writers) < 4:  # the kernel chooses the connection point
            async with aiomqtt.Client("127.0.0.1", broker.mqtt_port, identifier="truck") as device:
                await device.publish("t/1", json.dumps({"n": count}), qos=1)
            count += 1
        subscription = await client.subscribe("n >= 0", since="1h")
        assert [one.attributes["n"] for one in await subscription.caught_up()] == list(range(count))


@pytest.mark.full
@conversation
async def test_a_durable_session_outlasts_its_queue_and_a_restart_without_output_all(tmp_path):
    settings = {"output": {"path": "output"}, "durable": {"queue_messages": 100}, "flow": {"queue_messages": 100}}
    write_users(tmp_path, ana={"receive": "all", "publish": "all"})
    login = {"user": "ana", "password": "ana"}
    async with edge_broker(tmp_path, **settings) as broker:
        async with connect(broker.url, client_id="ana/sink", durable=True, **login) as sink:
            await sink.subscribe("exists n", since="now")
        async with connect(broker.url, **login) as sensor:
            for first in range(0, 300, 30):
                await sensor.publish_many({"n": n} for n in range(first, first + 30))
    restarted = edge_broker(tmp_path, **settings)
    async with restarted as broker, connect(broker.url, client_id="ana/sink", durable=True, **login) as sink:
        subscription = await sink.subscribe("exists n", since="now")
        assert await numbers(subscription, 300) == list(range(300))
        await sink.publish({"n": 300})
        assert await numbers(subscription, 1) == [300]
        assert not sink.dropped


@pytest.mark.full
@conversation
async def test_an_incomplete_past_is_refused_with_the_earliest_complete_time(tmp_path):
    write_users(tmp_path, ana={"receive": "n < 3", "publish": "all", "past": "1h"}, bo={"receive": "all"})
    login = {"user": "ana", "password": "ana"}
    async with edge_broker(tmp_path) as broker, connect(broker.url, **login) as client:
        await client.publish({"n": 0})
        with pytest.raises(RefusedError, match=r"set output\.path"):
            await client.subscribe(since="1h")
    async with edge_broker(tmp_path, output=STORED) as broker, connect(broker.url, **login) as client:
        await asyncio.sleep(0.001)  # the named time is rounded up to a millisecond
        await client.publish_many({"n": n} for n in range(1, 5))
        with pytest.raises(RefusedError, match="did not store every publication") as refusal:
            await client.subscribe(since="1h")
        assert refusal.value.code == "incomplete"
        for past in ({"since": re.search(r"since (\S+Z)", refusal.value.reason)[1]}, {"since": "1h", "partial": True}):
            subscription = await client.subscribe(before="now", **past)
            assert [one.attributes["n"] async for one in subscription] == [1, 2]
        assert client.dropped == {"incomplete": 1}

        with pytest.raises(RefusedError, match="only the stored publications of the last 1h"):
            await client.subscribe(since="2h")
        async with connect(broker.url, user="bo", password="bo") as other:
            with pytest.raises(RefusedError, match="reads no stored publications"):
                await other.subscribe(since="1s")
        for filter, keywords, reason in (
            ("n > $limit", {}, "names"),
            ("true", {"initial": "valid"}, "initial"),
            ("true", {"silent": "1m", "per": "n", "shared": True}, "shared rule"),
            ("true", {"before": "1h"}, "is earlier than"),
            ("true", {"since": "2999-01-01"}, "in the future"),
            ("true", {"since": None, "warm": "1m"}, "needs a rule"),
        ):
            with pytest.raises(FilterError, match=reason):
                await client.subscribe(filter, **{"since": "1m"} | keywords)


@pytest.mark.slow
@conversation
async def test_with_a_store_and_object_storage(tmp_path, store_url, s3, monkeypatch):
    output = {"path": f"s3://{s3.bucket}/{uuid.uuid4().hex}", "endpoint": s3.endpoint, "all": True}
    sections = {"store": {"url": store_url}, "layers": {"exit_points": 2}, "durable": {"queue_messages": 200}}
    cluster = Sockets(replace(edge_config(tmp_path, output=output, **sections), timing=PATIENT), tmp_path)
    join_output(cluster.config).close()
    try:
        await cluster.start()
        sensors = [await connect(cluster.doors[0], client_id=f"sensor-{at}") for at in range(4)]

        async def publish(first):
            for sensor in sensors:
                await sensor.publish_many({"n": n} for n in range(first, first + 50))

        await publish(0)
        async with connect(cluster.doors[0], client_id="late", durable=True) as client:
            subscription = await client.subscribe(since="1h")
            for first, peer in ((50, Peer(EXIT_POINT, 1)), (100, Peer(CONNECTION_POINT, 0))):
                await asyncio.gather(publish(first), cluster.die(peer))
            received = [await anext(subscription) for _ in range(600)]
            for sensor in sensors:
                assert [one.attributes["n"] for one in received if one.publisher == sensor.client_id] == [*range(150)]

            monkeypatch.setattr(replays, "ANSWER_MS", 1000)
            os.kill(s3.pid, signal.SIGSTOP)
            try:
                await sensors[0].publish({"n": 150})
                assert await numbers(subscription, 1) == [150]
                with pytest.raises(RefusedError, match="the matched output cannot be read") as refusal:
                    await sensors[0].subscribe(since="1h")
            finally:
                os.kill(s3.pid, signal.SIGCONT)
            assert refusal.value.code == "unavailable"
        for sensor in sensors:
            await sensor.close()
    finally:
        await cluster.close()


@pytest.mark.slow
@conversation
async def test_a_size_limit_shortens_the_past_and_is_logged(tmp_path, caplog):
    caplog.set_level("INFO", "kittiwake")
    output = STORED | {"retention_bytes": 60_000, "grace_s": 0, "compact_below_bytes": 0}
    async with edge_broker(tmp_path, output=output, layers={"exit_points": 2}) as broker, connect(broker.url) as client:
        for first in range(0, 6000, 500):
            await client.publish_many({"n": n, "id": uuid.uuid4().hex} for n in range(first, first + 500))
            assert not [one async for one in await client.subscribe("n < 0", since="now", before="now")]  # a cut
        with pytest.raises(RefusedError, match="deleted by retention") as refusal:
            await client.subscribe(since="1h")
        assert caplog.text.count("retention has deleted") == 1
        rest = await client.subscribe(
            since=re.search(r"since (\S+Z)", refusal.value.reason)[1], before="now", partial=True
        )
        found = [one.attributes["n"] async for one in rest]
        assert found == list(range(found[0], 6000))


@pytest.mark.parametrize("failures", [0, 2])
@conversation
async def test_the_combined_stream_starts_with_the_unread_notifications_of_an_ended_subscription(tmp_path, failures):
    stored = edge_broker(tmp_path, output=STORED)
    async with stored as broker, connect(broker.url, client_id="reader", durable=True) as client:
        await client.subscribe("n = 2")
        await client.publish_many([{"n": 0}, {"n": 1}])
        ended = await client.subscribe("n < 2", since="1h", before="now", partial=True)
        await until(lambda: ended.closed)
        await client.publish({"n": 2})
        for _ in range(failures):
            with contextlib.suppress(ValueError):
                async with client.notifications() as stream:
                    assert await numbers(stream, 1) == [0]
                    raise ValueError("the handler has failed")
        async with client.notifications() as stream:
            for n in range(3):
                assert (await anext(stream)).attributes["n"] == n
        assert [one async for one in ended] == []
