"""Calls work or fail promptly in the wrong loop, in threads and greenlets, and while the broker is away."""

import asyncio
import dataclasses
import logging
import math
import subprocess
import sys
import threading

import pytest

from cluster import connect, connect_sync
from cluster.client.address import parse_url, tcp_connector
from cluster.errors import ConfigError, ConnectionLostError
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.waiting import WAIT_LIMIT_S, until, wait_for


class Cable:
    """A connector that a test can unplug."""

    def __init__(self, local, *, is_plugged=True):
        self.connector, self.is_plugged = tcp_connector(*parse_url(local.url)[0]), is_plugged
        self.options = {"connector": self, "backoff_s": (0.01, 0.01), "client_id": "lab"}

    async def __call__(self, factory):
        if not self.is_plugged:
            raise ConnectionRefusedError("unplugged")
        self.loop, self.transport = asyncio.get_running_loop(), await self.connector(factory)
        return self.transport

    def unplug(self, client):
        self.is_plugged = False
        self.loop.call_soon_threadsafe(self.transport.abort)
        wait_for(lambda: not client.connected, "still connected")


@pytest.fixture
def local():
    with LocalCluster() as local:
        yield local


@pytest.fixture
def received(local):
    with connect_sync(local.url) as reader:
        stream = reader.subscribe("exists n")
        yield lambda count: [stream.get(WAIT_LIMIT_S).attributes["n"] for _ in range(count)]


@pytest.mark.parametrize("has_ended", [False, True])
def test_another_event_loop_gets_an_error(local, has_ended):
    async def open_both():
        client = await connect(local.url)
        return client, await client.subscribe()

    with asyncio.Runner() as first:
        client, stream = first.run(open_both())
        if has_ended:
            first.close()
        for call in (client.publish({}), client.publish_many([{}]), client.subscribe(), stream.take(), stream.fit()):
            with pytest.raises(ConnectionLostError, match="event loop in which the client connected") as caught:
                asyncio.run(call)
            assert caught.value.code == "wrong_loop"
        if not has_ended:
            assert first.run(client.publish({})) == 1
        (asyncio if has_ended else first).run(client.close())


def test_blocking_calls_time_out_and_the_buffer_is_bounded(local, received):
    cable = Cable(local, is_plugged=False)
    with connect_sync(wait=False, timeout_s=0.02, offline_buffer=3, **cable.options) as client:
        assert [client.publish({"n": n}, ack="none", timeout_s="2m") for n in range(3)] == [1, 2, 3]
        for call in (
            lambda: client.publish({"n": -1}, ack="none"),
            lambda: client.publish({"n": -1}),
            lambda: client.publish_many({"n": -1} for _ in range(10_000)),
            client.subscribe,
            client.conditions,
            lambda: client.subscribe(group="billing"),
            lambda: client.delete_group("billing"),
        ):
            with pytest.raises(TimeoutError, match=r"within 0\.02 s"):
                call()
        cable.is_plugged = True
        client.publish({"n": 3}, timeout_s=math.inf)
    assert received(4) == [0, 1, 2, 3]


@conversation
async def test_close_reports_unconfirmed_publications(caplog):
    async with LocalCluster() as local:
        cable = Cable(local)
        client = await connect(**cable.options)
        for n in range(200):
            await client.publish({"n": n}, ack="none")
        cable.is_plugged = False
        cable.transport.abort()
        await client.close(0.02)
    assert "200 publications with ack='none' are unconfirmed" in caplog.text


def test_a_log_handler_and_an_event_handler_may_publish(local, received):
    class Publishing(logging.Handler):
        def emit(self, record):
            entered.set()
            client.publish({"n": record.getMessage()})

    def changed(event):
        if event.kind == "connected" and events:
            client.publish({"n": "back"})
        events.append(event.kind)

    cable, handler, entered, events = Cable(local), Publishing(), threading.Event(), []
    with connect_sync(on_connection=changed, **cable.options) as client:
        cable.unplug(client)
        logging.root.addHandler(handler)
        try:
            thread = threading.Thread(target=logging.getLogger("app").warning, args=["hello"])
            thread.start()
            entered.wait()
            cable.is_plugged = True
            missing = {"hello", "back"}
            while missing:
                missing -= set(received(1))
            thread.join()
        finally:
            logging.root.removeHandler(handler)
    wait_for(lambda: events == ["connected", "disconnected", "connected", "closed"], lambda: str(events))


@pytest.mark.parametrize("options", [{"wait": False, "connect_timeout_s": 0}, {"connect_timeout_s": math.inf}])
@conversation
async def test_a_client_that_starts_before_the_broker_resumes_its_session(options, caplog):
    async def work():
        async with connect(durable=True, on_connection=broken, **options, **cable.options) as client:
            return (await anext(await client.subscribe("n > 0"))).attributes, client.held

    async def broken(event):
        raise LookupError(event.kind)

    async with LocalCluster() as local:
        async with local.connect("lab", durable=True) as earlier:
            await earlier.subscribe("n > 0")
            await earlier.publish({"n": 1})
        cable = Cable(local, is_plugged=False)
        working = asyncio.create_task(work())
        await until(lambda: "cannot connect: unplugged" in caplog.text)
        cable.is_plugged = True
        assert await working == ({"n": 1}, {})
    assert "LookupError: connected" in caplog.text


def test_a_stop_ends_the_wait_for_the_first_connection(local):
    with connect_sync(wait=False, **Cable(local, is_plugged=False).options) as client:
        threading.Timer(0.01, client.stop).start()
        with client.subscribe(group="billing", durable=True) as stream:
            assert list(stream) == []


@conversation
async def test_the_url_comes_from_the_environment_and_await_may_be_omitted(monkeypatch):
    async with LocalCluster() as local:
        monkeypatch.setenv("KITTIWAKE_URL", local.url)
        assert connect("kittiwake://127.0.0.1:7400").url.endswith(":7400")
        client = connect()
        assert client.url == local.url
        assert await client.publish({}) == 1
        await client.close()


@pytest.mark.parametrize("name", ["timeout_s", "offline_buffer", "on_connection"])
@pytest.mark.parametrize("value", [-1, "soon", math.nan, asyncio.sleep])
def test_an_invalid_option_is_named(name, value):
    with pytest.raises(ConfigError, match=name):
        connect_sync(connector=pytest.fail, **{name: value})


def test_clients_of_the_url_follow_their_session():
    async def leave_session():
        async with local.connect("lab", durable=True, connection_point=1) as earlier:
            await earlier.subscribe()

    with LocalCluster(connection_points=2) as local:
        local.run(leave_session())
        with connect_sync(local.url, client_id="lab", durable=True) as lab, connect_sync(lab.url) as other:
            streams = lab.subscribe(), other.subscribe()
            local.run(local.admin.scale(connection_points=1))
            other.publish({"n": 1})
            assert [stream.get(WAIT_LIMIT_S).attributes for stream in streams] == [{"n": 1}] * 2
            assert (lab.resumed, local.status()["epoch"] > 1) == (True, True)
        with pytest.raises(RuntimeError, match=r"cluster\.url"):
            local.connect()


@pytest.mark.full
def test_a_typed_group_member_times_out_stops_and_is_abandoned(local):
    def member(**options):
        client = connect_sync(**options)
        return client, client.subscribe(group="billing", per="truck", durable=True, partitions=2)

    cable, kind = Cable(local), dataclasses.make_dataclass("Reading", [("n", int)])
    client, stream = member(**cable.options)
    with client, stream:
        with pytest.raises(TimeoutError):
            stream.get(timeout_s=0.01)
        client.publish_many({"truck": 1, "n": n} for n in range(5))
        for reading, _ in stream.decoded(kind):
            if reading.n == 1:
                client.stop()
    client, stream = member(url=local.url)
    assert stream.get(WAIT_LIMIT_S).attributes["n"] == 2
    with pytest.warns(ResourceWarning, match="unclosed client"):
        del client, stream
    client, stream = member(url=local.url)
    with client:
        assert stream.get(WAIT_LIMIT_S).attributes["n"] == 2


PROGRAMS = {
    "after the main thread": """
import threading
from cluster import connect_sync

def work():
    threading.main_thread().join()
    with connect_sync(URL, password=lambda: "") as client:
        client.publish_many({"n": n} for n in range(12))

threading.Thread(target=work).start()
""",
    "gevent": """
from gevent import joinall, monkey, spawn
monkey.patch_all()
import asyncio
from cluster import connect_sync

def request(n):
    with connect_sync(URL) as client:
        stream = client.subscribe(f"n == {n}")
        client.publish_many([{"n": n}])
        assert stream.get().attributes == {"n": n}
        assert asyncio._get_running_loop() is None

joinall([spawn(request, n) for n in range(12)], raise_error=True)
""",
    "abandoned before the exit": """
import asyncio
from cluster import connect_sync

client = connect_sync(URL, wait=False, offline_buffer=12, password=lambda: asyncio.sleep(0.2, ""))
client.publish_many([{"n": n} for n in range(12)], ack="none")
del client
""",
    "single publications, also in a late exit handler": """
import atexit

def publish(numbers):
    for n in numbers:
        client.publish({"n": n}, ack="none")

atexit.register(publish, range(8, 12))
from cluster import connect_sync

client = connect_sync(URL)
publish(range(8))
""",
    "a forked child that does not close": """
import multiprocessing
from cluster import connect_sync

def work():
    global client
    client = connect_sync(URL)
    for n in range(12):
        client.publish({"n": n}, ack="none")

multiprocessing.get_context("fork").Process(target=work).start()
""",
    "gevent without a yield": """
from gevent import monkey
monkey.patch_all()
import os
from cluster import connect_sync

client = connect_sync(URL)
for n in range(12):
    client.publish({"n": n}, ack="none")
os._exit(0)
""",
    "no close": """
from cluster import connect_sync

client = connect_sync(URL, wait=False, offline_buffer=12)
client.publish_many([{"n": n} for n in range(12)], ack="none")
""",
}


@pytest.mark.full
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_publishes_everything(name, local, received):
    code = PROGRAMS[name].replace("URL", repr(local.url.replace("127.0.0.1", "localhost")))
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=WAIT_LIMIT_S)
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(received(12)) == list(range(12))
