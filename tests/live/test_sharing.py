"""A cluster that starts as one actor splits, merges, scales and loses processes, and its clients miss nothing."""

import asyncio
import contextlib
import json
import os
import signal
from pathlib import Path

import paho.mqtt.client as paho
import pytest

from bench.common.process import free_ports
from cluster import connect
from cluster.config import config_from
from cluster.output.rows import attributes_of
from tests.live.lasting import lasting
from tests.live.output_support import rows_in
from tests.live.support import follows, pids, seen, stands_by
from tests.support.brokers.edge import write_users
from tests.support.processes import COMMAND, eventually, lives, printed
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="a cluster on one core does not split"),
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

LOGIN = {"user": "ana", "password": "ana"}


class Readings:
    """Numbered readings from an SDK publisher to a persistent MQTT session."""

    def __init__(self):
        self.sent = self.connects = 0
        self.got = []
        self.is_done = False

    async def publish(self, client):
        while not self.is_done:
            await client.publish({"topic": "air", "n": self.sent}, ack="stored")
            self.sent += 1
            await asyncio.sleep(0.3)

    async def flow(self):
        """Wait until a reading that is published from now on has arrived."""
        number = self.sent + 1
        await eventually(lambda: number in self.got)


@contextlib.asynccontextmanager
async def readings(live):
    made, granted = Readings(), []
    device = paho.Client(paho.CallbackAPIVersion.VERSION2, "ana/device", clean_session=False)
    device.username_pw_set(*LOGIN.values())
    device.reconnect_delay_set(1, 1)
    device.on_connect = lambda *_: setattr(made, "connects", made.connects + 1)
    device.on_subscribe = lambda *_: granted.append(True)
    device.on_message = lambda _, __, one: made.got.append(json.loads(one.payload)["n"])
    device.connect("127.0.0.1", live.config.mqtt.port)
    device.loop_start()
    try:
        await eventually(device.is_connected)
        device.subscribe("air", 1)
        await eventually(lambda: granted)
        async with connect(live.broker.endpoints[0], **LOGIN) as client, asyncio.TaskGroup() as tasks:
            tasks.create_task(made.publish(client))
            yield made
            made.is_done = True
        await eventually(lambda: made.sent - 1 in made.got)
    finally:
        device.disconnect()
        device.loop_stop()


@contextlib.asynccontextmanager
async def load(port):
    """Saturate the cluster with MQTT messages that nobody wants. They are encoded once, to leave it the CPU."""
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"\x10\x1a\0\4MQTT\4\xc2\0\0\0\4load\0\3ana\0\3ana")  # CONNECT

    async def publish():
        while True:
            writer.write(b'\x30\x0d\0\4load{"x":1}' * 1000)
            await writer.drain()
            await asyncio.sleep(0)

    task = asyncio.create_task(publish())
    try:
        yield
        assert not task.done(), task.exception()
    finally:
        task.cancel()
        writer.transport.abort()


def in_processes(count):
    return lambda status: (
        all(row["state"] == "serving" for row in status["members"])
        and (status["operation"] or {}).get("state") != "running"
        and len(set(pids(status))) == count
    )


def test_a_cluster_splits_merges_scales_and_loses_its_shared_process(tmp_path):
    port = free_ports(2) + 1
    write_users(tmp_path, ana={"publish": "all", "receive": "all"})
    settings = {"name": "sharing", "data_directory": str(tmp_path), "output": {"path": "output"}}
    settings |= {"client_port": {"port": port}, "mqtt": {"port": port - 1}, "metrics": {"port": 0}}
    # On a busy host, the shared process gets only a fraction of a core.
    settings |= {"processes": {"busy_cores": 0.2, "split_after_s": 2, "merge_after_s": 4}}
    settings |= {"ray": {"spares": 1}, "timing": {"role_lost_ms": 5000}}

    async def fail_over(broker):
        before = await seen(broker, stands_by)
        os.kill(before["coordinator"]["pid"], signal.SIGKILL)
        assert pids(await seen(broker, follows(before))) == pids(before)

    async def story(broker):
        async with readings(live) as made:
            (home,) = set(pids(await seen(broker, in_processes(1))))
            await fail_over(broker)
            async with load(live.config.mqtt.port):
                apart = set(pids(await seen(broker, in_processes(4))))
                await made.flow()
            assert home in apart
            assert set(pids(await seen(broker, in_processes(1)))) == {home}
            await eventually(lambda: not any(map(lives, apart - {home})))
            await made.flow()
            assert [one["placement"] for one in await broker.admin.transitions()] == ["split", "merge"]
            assert (made.connects, made.got) == (1, list(range(len(made.got))))

            for number in (signal.SIGKILL, signal.SIGSTOP):
                os.kill(home, number)
                former = home
                status = await seen(broker, lambda now, old=home: in_processes(1)(now) and old not in pids(now))
                (home,) = set(pids(status))
                await eventually(lambda old=former: not lives(old))
                await made.flow()

            assert (await broker.admin.scale(matchers=2, timeout_s=WAIT_LIMIT_S))["state"] == "done"
            assert pids(await seen(broker, in_processes(2))).count(home) == 4
            await made.flow()
        return made

    with lasting(config_from(settings)) as live:
        made = live.run(story(live.broker))
    assert list(dict.fromkeys(made.got)) == list(range(made.sent))  # QoS 1 may repeat one after a reconnect
    assert sorted(attributes_of(row)["n"] for row in rows_in(tmp_path / "output")) == list(range(made.sent))


def test_the_demo_splits_and_grows_while_it_checks_every_delivery(tmp_path):
    environment = {"XDG_CACHE_HOME": str(Path.home() / ".cache"), **os.environ, "HOME": str(tmp_path)}
    said = printed([*COMMAND, "demo", "--once"], environment=environment)
    print(said)
    steps = ("in one process", "one process per slice", "now with 2 matchers", "Each subscriber got exactly")
    assert sorted(steps, key=said.index) == list(steps)
