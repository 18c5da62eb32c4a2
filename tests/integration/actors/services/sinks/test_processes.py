"""A sink with several processes, against a real PostgreSQL server. The swarm simulator adds the cluster's faults."""

import asyncio
import contextlib
import os
import signal
import time
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from actors.broker.clients.dead_letters import letters_of, resend_letters
from actors.services.sinks import alarms, consumer, sink
from actors.services.sinks.postgres import PostgresDestination
from actors.services.sinks.queues import SinkQueues
from actors.services.sinks.sink import SinkRunner
from actors.services.sinks.supervisor import request_reload, running_sinks, wait_for_start
from actors.tools.commands.sink import _read_sinks
from bench.common.process import process_tree
from cluster.client import Notification, connect
from cluster.config import config_from
from cluster.config.sinks import PostgresSink
from cluster.connection_point.durable.moving import position_after_move
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.sinks import SILENT_MS
from cluster.errors import ConfigError
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from cluster.testing import LocalCluster
from cluster.wire.dead_letters import ResentLetter
from cluster.wire.sink_queues import SinkQueue
from tests.integration.actors.services.sinks.postgres_support import batch, stored, write
from tests.support.brokers.edge import edge_broker, edge_config
from tests.support.cluster.faults import crash, machine_of, stalled_lane
from tests.support.conversation import conversation
from tests.support.sinks import FAST_RETRY_S, numbered, publish, query
from tests.support.waiting import deadline, until

KAFKA = {"servers": "127.0.0.1:1", "topic": "t"}
PUBLISHERS = [f"p{number}" for number in range(6)]


def sinks(url, **settings):
    query(url, "CREATE TABLE r (place bigserial, n bigint CONSTRAINT positive CHECK (n >= 0))")
    return {"a": {"filter": "exists n", "postgres": {"url": url, "table": "r", "columns": {"n": "bigint"}}} | settings}


def by_publisher(url):
    return dict(query(url, "SELECT publisher, array_agg(n ORDER BY place) FROM r GROUP BY publisher"))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"webhook": {"url": "http://127.0.0.1"}}, "processes.*only to postgres and kafka"),
        ({"kafka": KAFKA, "filter": "exists n then silent 1h per n"}, "a rule needs processes: 1"),
        ({"kafka": KAFKA, "processes": 49}, "processes.*48"),
    ],
)
def test_what_cannot_be_divided_is_refused(tmp_path, settings, reason):
    with pytest.raises(ConfigError, match=reason):
        edge_config(tmp_path, sinks={"a": {"filter": "*", "processes": 2} | settings})


def test_the_status_adds_up_the_processes_and_shows_the_worst(tmp_path):
    reports = Coordinator(edge_config(tmp_path), None, now_ms=0).sinks

    def report(child="", **row):
        row = {"state": "running", "has_queue": True, "delivered": 2, "children": [] if child else ["c"]} | row
        answer = reports.answer({"revision": "", "sinks": {"a": row}, "child": child})
        return [*map(answer["sinks"]["a"].get, ("state", "has_queue", "delivered")), answer["retry"]]

    assert report() == ["starting", False, 2, []]
    reports.retry("a")
    assert report("c", state="retrying") == report() == ["retrying", True, 4, ["a"]]
    assert report("c") == ["running", True, 4, []]
    reports._shared.now_ms += SILENT_MS + 1
    assert report()[0] == "down"


def test_a_successor_skips_exactly_what_was_written_even_if_it_was_retransmitted(store_url):
    async def write_as(session, rows, next_generation):
        async with PostgresDestination("a", PostgresSink("r", store_url, columns={"n": "int"}), session) as table:
            table.share(next_generation, lambda: 0)
            await table.write(rows)

    async def scenario():  # the old queues also create the table at the same time
        await asyncio.gather(*(write_as(f"old{n}", batch(n, n + 2), 1_700_000_000) for n in (1, 4, 7)))
        run = "p", 7, 1_700_000_030_000_000
        later = [Notification(run, one.sequence, one.payload, (), 0, None, one.position + 50) for one in batch(2, 12)]
        await write_as("new", later, 0)

    asyncio.run(scenario())
    assert stored(store_url) == list(range(1, 12))


def test_a_batch_that_spans_a_move_of_its_queue_is_written_once(store_url):
    after = position_after_move(SimpleNamespace(client_id="kittiwake/_sink/a", queue=SimpleNamespace(next=3)))
    for _ in range(2):
        asyncio.run(write(store_url, batch(1, 3) + batch(after, after + 1)))
    assert stored(store_url) == [1, 2, after]


@pytest.mark.full
def test_each_queue_reads_only_its_publishers_from_the_output(tmp_path, store_url):
    async def scenario():
        sections = {
            "sinks": sinks(store_url, filter="exists n since 1h"),
            "output": {"path": str(tmp_path / "o"), "all": True},
        }
        async with edge_broker(tmp_path, **sections) as broker, asyncio.TaskGroup() as tasks:
            for name in PUBLISHERS:
                await publish(broker, numbered(20), client_id=name)
            config = broker.config
            runners = [SinkRunner(config, "a", config.sinks["a"], queue=SinkQueue(1, n, 2)) for n in range(2)]
            running = [tasks.create_task(one.run()) for one in runners]
            await until(lambda: all(counts := [one.progress.delivered for one in runners]) and sum(counts) >= 120)
            for task in running:
                task.cancel()

    asyncio.run(scenario())
    assert by_publisher(store_url) == {key: list(range(20)) for key in PUBLISHERS}


@contextlib.asynccontextmanager
async def run_with(broker, *, is_down=False, **changes):
    """Run the sink on this event loop. Enter the block once it is resized, or only subscribed if `is_down`."""
    settings = replace(broker.config.sinks["a"], **changes)
    if is_down:
        settings = replace(settings, postgres=replace(settings.postgres, table="missing.r"))
    config, row = replace(broker.config, sinks={"a": settings}), {}

    async def serve(runner, child=""):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(runner.run())
            while True:
                answer = await broker.admin.sinks({"revision": "", "sinks": {"a": runner.report()}, "child": child})
                runner.answered(answer)
                row.update(answer["sinks"]["a"])
                await asyncio.sleep(0.05)

    async def run_child(name, queue):
        runner = SinkRunner(config, name, settings, FAST_RETRY_S, queue)
        await serve(runner, runner.client_id)

    async with asyncio.TaskGroup() as tasks:
        queues, state = SinkQueues(config, "a", run_child, FAST_RETRY_S), "retrying" if is_down else "running"
        running = tasks.create_task(serve(queues))
        await until(lambda: row.get("state") == state and row["is_resizing"] == is_down)
        await until(lambda: queues.report()["has_queue"])
        yield
        running.cancel()


@contextlib.asynccontextmanager
async def three_connection_points(tmp_path, store_url, monkeypatch):
    def sink_client(_, name, **options):  # the old queue is at connection point 0, and the new ones at 1
        return local.connect(f"kittiwake/{name}", connection_point=int("of" in name), **options)

    config = edge_config(tmp_path, sinks=sinks(store_url))
    # If the sink added these, a query that waits for its lock would block its event loop.
    query(store_url, "ALTER TABLE r ADD time timestamptz, ADD publisher text, ADD sequence int, ADD attributes jsonb")
    settings = config_from({"layers": {"connection_points": 3}, "rebalancing": {"automatic": False}})
    monkeypatch.setattr(sink, "internal_client", sink_client)
    monkeypatch.setattr(alarms, "open_admin", lambda _: local.admin)
    async with LocalCluster(config=settings) as local:
        yield local, SimpleNamespace(config=config, admin=local.admin)


@pytest.mark.full
@pytest.mark.parametrize("restarts_with", [None, 2, 3])
@conversation
async def test_a_reading_that_was_in_flight_when_new_queues_subscribed_is_not_taken_for_a_duplicate(
    tmp_path, store_url, monkeypatch, restarts_with
):
    async def resize_to(processes):
        async with run_with(broker, processes=processes):
            pass

    def subscribed():
        sessions = machine_of(local, Peer(CONNECTION_POINT, 1)).parts.resident_sessions
        return [one for one in sessions if one.subscriptions]

    async with three_connection_points(tmp_path, store_url, monkeypatch) as (local, broker):
        await resize_to(1)
        with stalled_lane(local, Peer(EXIT_POINT, 0), Peer(CONNECTION_POINT, 0), is_lost=True):
            publisher = await local.connect("p", instance=7, connection_point=2)
            await publisher.publish({"n": 0}, ack="none")
            resizing = asyncio.create_task(resize_to(2))
            await until(lambda: len(subscribed()) == 2)
            await publisher.publish({"n": 1}, ack="none")
            await until(lambda: sum(one.unsettled for one in subscribed()) == 1)
            letter = ResentLetter("old", 1, "refused", "q", 1, 0, successor=subscribed()[0].client_id)
            assert await local.admin.resend([msgspec.json.encode(letter)]) == {"moving": 1}
            if restarts_with:
                resizing.cancel()
            await publisher.close(timeout_s=0)
            for peer in (Peer(CONNECTION_POINT, 2), Peer(EXIT_POINT, 0)):
                crash(local, peer)
        with contextlib.suppress(asyncio.CancelledError):
            await resizing
        async with run_with(broker, processes=restarts_with or 2):
            async with local.connect("p", instance=7) as returned:
                await returned.publish_many(numbered(3))
            await until(lambda: 2 in stored(store_url))
    assert stored(store_url) == [0, 1, 2]


@pytest.mark.full
@pytest.mark.parametrize("first_copy", ["before the change", "during the change", "missed by the old queue"])
@conversation
async def test_a_late_retransmission_is_written_once(tmp_path, store_url, monkeypatch, first_copy):
    async def crash_while_publishing(reached):
        """Let a reading reach only one of those connection points, and leave it unacknowledged."""
        async with local.connect(connection_point=reached, durable=True, client_id="other") as other:
            stream = await other.subscribe("exists n")
            with stalled_lane(local, exit_point, Peer(CONNECTION_POINT, 1 - reached), is_lost=True):
                publisher = await local.connect("p", instance=7, connection_point=2)
                await publisher.publish({"n": 0}, ack="none")
                await anext(stream)
                await publisher.close(timeout_s=0)
                for peer in (Peer(CONNECTION_POINT, 2), exit_point):
                    crash(local, peer)

    exit_point = Peer(EXIT_POINT, 0)
    async with three_connection_points(tmp_path, store_url, monkeypatch) as (local, broker):
        async with run_with(broker):
            if first_copy == "before the change":
                await crash_while_publishing(0)
                await until(lambda: stored(store_url))
            elif first_copy == "missed by the old queue":
                await crash_while_publishing(1)
        async with local.connect() as client:  # a backlog, which prolongs the change while the table is missing
            await client.publish({"n": 2})
        if first_copy == "during the change":
            async with run_with(broker, processes=2, is_down=True):
                await crash_while_publishing(0)
        async with run_with(broker, processes=2):
            monkeypatch.setattr(time, "time_ns", lambda now=time.time_ns: now() + 1800 * 10**9)
            async with local.connect("p", instance=7) as returned:
                await returned.publish_many(numbered(2))
            await until(lambda: 1 in stored(store_url))
    assert stored(store_url) == [0, 1, 2]


async def settle(broker, url, n):
    """Publish one more reading, and wait for its row, which follows those of the earlier readings."""
    await publish(broker, [{"n": n}], client_id="p")
    await until(lambda: query(url, f"SELECT 1 FROM r WHERE n = {n}"))


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second", "third"), [("", "since 1h", "since 1h"), ("since 1h", "since 1h", "")])
def test_a_change_of_since_does_not_repeat_the_overlap(tmp_path, store_url, monkeypatch, first, second, third):
    monkeypatch.setattr(consumer, "IDLE_S", 0.05)

    async def scenario():
        output = {"path": str(tmp_path / "o"), "all": True}
        async with edge_broker(tmp_path, sinks=sinks(store_url), output=output) as broker:
            async with run_with(broker, filter=f"exists n {first}"):
                pass
            await publish(broker, numbered(3), client_id="p")
            async with run_with(broker, filter=f"exists n {second}", processes=2, is_down=True):
                await publish(broker, numbered(3, 6), client_id="p")
            async with run_with(broker, filter=f"exists n {third}", processes=3):
                await settle(broker, store_url, 6)
            assert stored(store_url) == list(range(7))
            query(store_url, "TRUNCATE r")  # a later clause delivers the whole past, with or without a resize
            async with run_with(broker, filter="exists n since 2h", processes=3 if first else 1):
                await until(lambda: stored(store_url) == list(range(7)))

    asyncio.run(scenario())


@pytest.mark.full
def test_a_reading_that_both_generations_refuse_is_written_once_when_resent(tmp_path, store_url):
    async def scenario():
        async with edge_broker(tmp_path, sinks=sinks(store_url)) as broker:
            async with run_with(broker):
                pass
            await publish(broker, [{"n": -2}], client_id="p")
            async with run_with(broker, processes=2, is_down=True):
                await publish(broker, [{"n": -1}], client_id="p")
            async with run_with(broker, processes=2):
                await until(lambda: len(list(letters_of(broker.config))) == 3)
                query(store_url, "ALTER TABLE r DROP CONSTRAINT positive")
                assert (await resend_letters(broker.admin, list(letters_of(broker.config))))["resent"] == 3
                await settle(broker, store_url, 0)

    asyncio.run(scenario())
    assert stored(store_url) == [-2, -1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"filter": "exists n since 1h"}, {"policy": "block"}])
def test_rows_stay_unique_and_in_order_while_processes_change_and_die(tmp_path, store_url, settings):
    published, is_over = 0, False

    async def keep_publishing(broker):
        nonlocal published
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(connect(broker.url, client_id=one)) for one in PUBLISHERS]
            while not is_over:
                await asyncio.gather(*(one.publish_many(numbered(published, published + 3)) for one in clients))
                published += 3
                await asyncio.sleep(0.05)

    async def resize(broker, processes, *, kills=False):
        revision = request_reload(broker.config, {"a": replace(broker.config.sinks["a"], processes=processes)})
        async with deadline():
            while kills and len((report := await broker.admin.sinks())["sinks"]["a"]["queues"]) <= 3:
                await asyncio.sleep(0.05)
            if kills:
                os.kill(report["pid"], signal.SIGKILL)
            while not await wait_for_start(broker.admin, revision):
                pass
        row = (await _read_sinks(broker.config))["a"]
        assert (row["state"], len(row["queues"]), row["dropped"], row["queued"] >= 0) == ("running", processes, 0, True)
        assert not (await broker.admin.end_sink_sessions([row["client_id"]]))["busy"]

    async def scenario():
        nonlocal is_over
        sections = {"sinks": sinks(store_url, **settings), "output": {"path": str(tmp_path / "o"), "all": True}}
        if "filter" in settings:  # the waiting queues overflow, and continue from the output
            sections["durable"] = {"queue_messages": 400}
        async with edge_broker(tmp_path, **sections) as broker, running_sinks(broker.config, print):
            await publish(broker, [{"n": -1}], client_id="refused")
            await until(lambda: list(letters_of(broker.config, sink="a")))
            publishing = asyncio.create_task(keep_publishing(broker))
            await resize(broker, 3)
            query(store_url, "ALTER TABLE r DROP CONSTRAINT positive")
            refused = list(letters_of(broker.config, sink="a"))
            async with deadline():  # a queue that has filled during the change takes no letter until it is half empty
                while (outcomes := await resend_letters(broker.admin, refused))["queue_full"]:
                    await asyncio.sleep(0.05)
            assert +outcomes == {"resent": 1}
            _, child, _ = process_tree((await broker.admin.sinks())["pid"])
            os.kill(child, signal.SIGKILL)
            await resize(broker, 1, kills=True)
            is_over = True
            await publishing
            await until(lambda: len(stored(store_url)) > published * len(PUBLISHERS))
            assert not list(letters_of(broker.config))

    asyncio.run(scenario())
    assert by_publisher(store_url) == {key: list(range(published)) for key in PUBLISHERS} | {"refused": [-1]}
    assert query(store_url, "SELECT 1 FROM kittiwake_sinks WHERE session LIKE 'overlap/%'")
