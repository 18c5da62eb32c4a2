"""The start gate and the health verdict of a real broker, whose sinks run on the test's event loop."""

import asyncio
import contextlib
import json

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from actors.broker.edge.broker import single_process_broker
from actors.broker.edge.control import SOCKET_FILE, UplinkReport, serving_uplink
from actors.broker.storage.session_stores import read_dead_letters
from actors.cli import main
from actors.services.links.health import links_directory, with_link_faults
from actors.services.web.console.overview import cluster_screen
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.site import Site as WebSite
from cluster import connect
from cluster.coordinator import start_gate
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import StoredState, decode_state
from cluster.health import verdict as health
from cluster.metrics.health import health_series
from cluster.wire.dead_letters import pending_letters
from tests.support.brokers.edge import edge_config, write_users
from tests.support.brokers.edge_commands import reporting
from tests.support.cluster.uplink import Site
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, numbered, publish
from tests.support.waiting import until


def broker_with(folder, url, **sink):
    config = edge_config(folder, sinks={"chat": {"filter": "exists n", "webhook": {"url": url}, **sink}})
    return single_process_broker(config, awaited=[start_gate.SINKS])


def texts(broker):
    return [one.text for one in broker.coordinator.faults()]


@pytest.mark.full
@conversation
async def test_publishers_wait_for_a_new_or_changed_sink_but_not_for_its_destination(tmp_path):
    async with Receiver(lambda _: 503) as hook:
        async with broker_with(tmp_path, hook.url) as broker:
            sent = asyncio.create_task(publish(broker, numbered(2)))
            await until(lambda: broker.coordinator.status()["sessions"])
            assert texts(broker) == ["publishers wait for sink chat to subscribe"]
            async with reporting(broker):
                await sent
        async with broker_with(tmp_path, hook.url) as broker:  # the restored queue is enough
            await publish(broker, numbered(2, 4))
            hook.respond = lambda _: 200
            async with reporting(broker):
                await until(lambda: sorted(hook.numbers) == [0, 1, 2, 3])
        async with broker_with(tmp_path, hook.url, filter="exists m") as broker:
            sent = asyncio.create_task(publish(broker, [{"m": 1}]))
            await until(lambda: broker.coordinator.status()["sessions"])
            async with reporting(broker):
                await sent
                await until(lambda: hook.accepted[-1].attributes == {"m": 1})


@pytest.mark.full
@conversation
async def test_publishers_wait_for_a_sink_whose_queue_needs_an_output_that_is_gone(tmp_path):
    async with Receiver() as hook:
        sinks = {"chat": {"filter": "exists n", "webhook": {"url": hook.url}}}
        for n, output in enumerate(({"output": {"path": "out"}}, {})):
            config = edge_config(tmp_path, sinks=sinks, **output)
            async with single_process_broker(config, awaited=[start_gate.SINKS]) as broker:
                sent = asyncio.create_task(publish(broker, [{"n": n}]))
                await until(lambda: broker.coordinator.status()["sessions"])
                assert texts(broker) == ["publishers wait for sink chat to subscribe"]
                async with reporting(broker):
                    await sent
                    await until(lambda n=n: n in hook.numbers)


@conversation
async def test_a_sink_that_cannot_subscribe_is_given_up_and_reported(tmp_path):
    write_users(tmp_path, sensor={"publish": "all"})
    login = {"user": "ana", "password_file": str(tmp_path / "missing")}
    async with broker_with(tmp_path, "http://127.0.0.1:9/", **login) as broker, reporting(broker):
        await publish(broker, numbered(1), user="sensor", password="sensor")
        start, sink = texts(broker)
        assert "before sink chat could receive" in start
        assert "cannot subscribe" in sink
        assert "missing" in sink


@conversation
async def test_publishers_do_not_wait_for_ever_for_a_sink_process(tmp_path, monkeypatch):
    monkeypatch.setattr(start_gate, "HOLD_MS", 100)
    async with broker_with(tmp_path, "http://127.0.0.1:9/") as broker:
        await publish(broker, numbered(1))
        assert "before sink chat could receive" in texts(broker)[0]


def test_a_successor_of_the_coordinator_continues_the_wait(tmp_path):
    config = edge_config(tmp_path, sinks={"chat": {"filter": "exists n", "webhook": {"url": "http://127.0.0.1:9/"}}})
    stored = StoredState()
    Coordinator(config, stored, cold=True, awaited=[start_gate.SINKS, start_gate.UPLINK], now_ms=0)
    successor = Coordinator(config, decode_state(msgspec.msgpack.encode(stored)), now_ms=0)
    assert "publishers wait for the uplink, sink chat to subscribe" in [one.text for one in successor.faults()]


@conversation
async def test_the_status_and_the_console_include_the_links_of_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    stalled = UplinkReport("here", "there", replace(Site().status, stalled_s=61), None, [])
    async with single_process_broker(edge_config(tmp_path / "data")) as broker, contextlib.AsyncExitStack() as stack:
        for cluster in (broker.coordinator.status()["id"], "another"):
            (directory := links_directory() / f"{cluster}-to-there").mkdir(parents=True)
            await stack.enter_async_context(serving_uplink(directory, None, lambda: stalled))
        (fault,) = (await ClusterWatch(WebSite(broker.config, connect, admin=broker.admin)).cluster())["findings"]
        assert "Link to there has made no progress" in fault["text"]
        await stack.aclose()
        status = broker.coordinator.status()
        assert not with_link_faults(status)["health"]
        (links_directory() / f"{status['id']}-to-there" / SOCKET_FILE).touch()
        assert "was killed" in with_link_faults(status)["health"][0]["text"]


@conversation
async def test_a_dead_webhook_shows_in_the_status_the_console_and_the_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "STALL_S", 0.05)
    monkeypatch.setattr("actors.tools.commands.running.SIGNALS", ())  # the command runs in a thread
    (tmp_path / "c.yaml").write_text("data_directory: data\n")

    async def status(*more):
        return await asyncio.to_thread(
            CliRunner().invoke, main, ["status", "--config", str(tmp_path / "c.yaml"), *more]
        )

    async with Receiver(lambda _: 503) as hook, broker_with(tmp_path / "data", hook.url) as broker, reporting(broker):
        await publish(broker, numbered(1))
        await until(lambda: "503" in "".join(texts(broker)))
        shown = await status()
        assert shown.exit_code == 1
        assert "UNHEALTHY: sink chat has made no progress" in shown.output
        assert "sink test chat" in shown.output
        assert (await status("--processes-only")).exit_code == 0
        with monkeypatch.context() as patch:
            full = {"coordinator": {"disk_full": 1}}
            patch.setattr("actors.services.links.health.with_link_faults", lambda document: document | full)
            assert (await status("--processes-only", "--json")).exit_code == 1
        banner = cluster_screen(await broker.admin.status(), None, [], 0)["findings"][0]
        assert banner["level"] == "bad"
        assert "503" in banner["text"]
        assert [one.labels for one in health_series(broker.coordinator.faults())] == [("sink", "chat", "stalled")]

        hook.respond = lambda _: 200
        await until(lambda: not texts(broker))
        shown = await status("--json")
        assert (shown.exit_code, json.loads(shown.output)["health"]) == (0, [])


@pytest.mark.full
@conversation
async def test_dead_letters_are_a_loss_until_all_have_been_resent(tmp_path):
    async with Receiver(lambda _: 400) as hook, broker_with(tmp_path / "data", hook.url) as broker, reporting(broker):
        await publish(broker, numbered(2))
        await until(lambda: "dead letters 2" in "".join(texts(broker)) and broker.coordinator.health._dead_letters == 2)
        first, second = pending_letters(read_dead_letters(broker.config))
        hook.respond = lambda _: 200
        await broker.admin.resend([first])
        await until(lambda: broker.coordinator.health._dead_letters == 1)
        assert [one.name for one in broker.coordinator.faults()] == ["dead_letters", "chat"]
        await broker.admin.resend([second])
        await until(lambda: not texts(broker))


@pytest.mark.full
@conversation
async def test_a_condition_whose_results_are_not_accepted_is_unhealthy(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "STALL_S", 0.05)
    config = edge_config(tmp_path, conditions={"warm": "exists n then when n >= 0 per n"})
    async with single_process_broker(config) as broker, connect(broker.url) as client:
        await client.publish({"other": 1})
        monkeypatch.setattr("cluster.conditions.runner.ConditionRunner._has_credit", lambda *_: False)
        await client.publish({"n": 1})
        await until(lambda: "results are not accepted" in "".join(texts(broker)))
