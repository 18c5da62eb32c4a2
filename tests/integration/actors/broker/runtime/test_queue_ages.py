"""Slices on real sockets find the place where messages wait, and do not count what a client causes."""

import asyncio
import contextlib
import sys

import pytest

from actors.broker.listener.gathering import Pace
from actors.broker.listener.socket_state import input_counts
from actors.broker.runtime import queue_ages
from actors.broker.runtime.lanes import PeerLink
from actors.broker.runtime.local_lanes import DirectLink
from actors.broker.runtime.queue_ages import QueueAges
from actors.broker.runtime.transport import Identity
from cluster.client import connect
from cluster.config import Flow, OutputSettings
from cluster.coordinator import waits
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    STORE_UNAVAILABLE,
    Heartbeat,
    Peer,
    Persist,
    Stored,
    Tick,
    WritesWait,
)
from tests.support.brokers.shells import sockets
from tests.support.conversation import conversation
from tests.support.waiting import until

CP, AP, M, EP = (Peer(layer, 0) for layer in (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT))


def places(cluster, peer, *, step_ms=250, between=lambda: None, is_polling=True):
    """Return where a slice would report waits, if nothing moved for 60 heartbeats."""
    role = cluster.roles[peer]
    role.slept_ms = 0
    ages = QueueAges(cluster.shells[peer], role, role.machine if peer == CP else None, 250)
    if is_polling:  # the event loop cannot run during these heartbeats
        ages._of_event_loop = lambda: 0
    for beat in range(1, 61):
        between()
        gauges = ages.gauges(beat * step_ms, role.machine.gauges())
    return {key.split(":")[1] for key in gauges if ":" in key}


def held_us(cluster, silent_us=0):
    return cluster.roles[CP].machine.parts.rule_runner.allowance.length_us(silent_us)


@conversation
async def test_a_lane_that_is_not_read_changes_the_verdict(monkeypatch):
    monkeypatch.setattr(waits, "LATE_S", 0.5)
    monkeypatch.setattr(waits, "FAULT_MS", 0)
    async with sockets() as cluster, connect(cluster.doors[0]) as client:
        lane = cluster.shells[M].lanes.links[AP].protocol
        lane.pause()
        publishing = asyncio.create_task(client.publish({"n": 1}))
        await until(lambda: any("matcher 0 is" in one.text for one in cluster.coordinator.faults()))
        lane.resume()
        await publishing
        await until(lambda: not cluster.coordinator.faults())


@conversation
async def test_a_queue_within_a_process_counts_only_while_it_does_not_move():
    async with sockets() as cluster:
        inbox = cluster.shells[M].lanes.inbox
        link = DirectLink(AP, inbox)
        link.post(Tick(0))
        assert "input" in places(cluster, M)
        assert "input" not in places(cluster, M, between=lambda: (inbox.events.popleft(), link.post(Tick(0))))
        inbox.events.clear()


@pytest.mark.parametrize(
    ("peer", "place", "gauge"), [(CP, "sessions", "held_runs"), (EP, "output", "output_unstored_runs")]
)
@conversation
async def test_a_write_that_does_not_complete(tmp_path, peer, place, gauge):
    async with (
        sockets(output=OutputSettings(path=str(tmp_path))) as cluster,
        connect(cluster.doors[0], client_id="lab", durable=True) as client,
    ):
        await client.subscribe("n > 0")
        shell, held = cluster.shells[peer], []
        handle = shell.handle
        shell.handle = lambda event, *times: held.append(event) if type(event) is Stored else handle(event, *times)
        publishing = asyncio.create_task(client.publish({"n": 1}, ack="stored"))
        await until(lambda: held and cluster.gauge(peer.layer, gauge))
        assert place in places(cluster, peer)
        await until(lambda: held_us(cluster))
        shell.handle = handle
        shell.dispatch(held[-1])
        await publishing


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize(("unread", "is_deliberate", "counts"), [(3, False, True), (1, False, False), (3, True, False)])
@conversation
async def test_unread_sockets_count_unless_they_are_few_or_held_back(unread, is_deliberate, counts):
    async with sockets() as cluster, contextlib.AsyncExitStack() as stack:
        devices = [await stack.enter_async_context(connect(cluster.doors[0])) for _ in range(3)]
        clients = cluster.shells[CP].clients
        stuck = list(clients.sockets.values())[:unread]
        for device, socket in zip(devices, stuck, strict=False):
            clients.pause(socket.number) if is_deliberate else socket.pause()
            stack.callback(clients.resume, socket.number)
            await device.publish({"n": 1}, ack="none")
        # The loop does not run during `places`, so another client's unread Pong would seem to wait as well.
        await until(lambda: [one for one in clients.sockets.values() if input_counts(one.tcp)[1]] == stuck)
        clients.gathering.pace = Pace.SATURATED
        assert ("sockets" in places(cluster, CP)) == counts


@conversation
async def test_a_blocking_subscriber_counts_only_if_it_reads_and_the_broker_is_slow(monkeypatch):
    monkeypatch.setattr(queue_ages, "REPORTED_MS", 1)
    async with sockets(flow=Flow(queue_messages=10)) as cluster, connect(cluster.doors[0]) as publisher:
        async with connect(cluster.doors[0], client_id="slow") as slow:
            await slow.subscribe("n >= 0", policy="block")
            publishing = asyncio.create_task(publisher.publish_many({"n": n} for n in range(12_000)))
            point = cluster.roles[CP].machine
            await until(lambda: point.gauges()["held_runs"] and any(age for age, _ in point.totals.queue_ages(1 << 62)))
            await until(lambda: not any(places(cluster, peer) for peer in (CP, AP, M, EP)))
            traffic = point.parts.table.by_client_id["slow"].traffic

            def take():
                traffic.durable_sent += 1

            assert not publishing.done()
            assert "subscribers" not in places(cluster, CP, between=take)
            assert "subscribers" not in places(cluster, CP, step_ms=600)
            assert "subscribers" in places(cluster, CP, step_ms=600, between=take)
        await publishing


@conversation
async def test_a_long_turn_holds_the_rules_without_the_coordinator_and_blames_no_peer():
    async with sockets() as cluster, connect(cluster.doors[0]) as client:
        cluster.shells[CP].lanes.links[AP].protocol.pause()  # the lane's acknowledgement stays unread
        await client.publish({"n": 1})
        assert places(cluster, CP, is_polling=False) == {"input", "sockets"}
        allowance = cluster.roles[CP].machine.parts.rule_runner.allowance
        assert allowance.length_us() > 14_000_000


@conversation
async def test_a_stall_is_repeated_until_the_coordinator_has_seen_it():
    async with sockets() as cluster, connect(cluster.doors[0]):
        ages = QueueAges(cluster.shells[CP], cluster.roles[CP], cluster.roles[CP].machine, 250)
        stalls = [ages.gauges(now_ms, {}).get("waiting_ms:process") for now_ms in (750, *range(61_000, 62_001, 250))]
        assert stalls == [None, *[60_000] * 4, None]


@conversation
async def test_a_lane_to_a_slice_that_has_left_holds_no_timer():
    async with sockets() as cluster:
        former = PeerLink(Identity(EXIT_POINT, 1, 1), None, 0)  # the notice of its end was lost with a coordinator
        former.lane.send(b"never acknowledged")
        lanes = cluster.shells[CP].lanes
        lanes.links[former.peer] = former
        await until(lambda: not any(link.lane.held for link in lanes.links.values() if link is not former))
        assert not places(cluster, CP)
        assert held_us(cluster) < 14_000_000


@conversation
async def test_timers_wait_while_the_coordinator_cannot_report_waits():
    async with sockets() as cluster:
        lane = cluster.shells[COORDINATOR_PEER].lanes.links[CP].protocol
        lane.pause()
        cluster.shells[CP].lanes.send(COORDINATOR_PEER, Heartbeat({}))
        assert not places(cluster, CP)
        assert held_us(cluster) > 14_000_000


@conversation
async def test_timers_wait_while_the_fence_is_closed():
    async with sockets() as cluster:
        cluster.roles[CP].machine.parts.availability.set_cut_off(True)
        assert "sessions" in places(cluster, CP)
        assert held_us(cluster) > 14_000_000


@conversation
async def test_silence_waits_while_the_coordinator_waits_for_its_store():
    async with sockets() as cluster:
        shell, writing = cluster.shells[COORDINATOR_PEER], asyncio.get_running_loop().create_future()
        cluster.persist = lambda *_: writing
        shell.perform([Persist(b"", None)])  # most later instructions wait for it
        shell.dispatch(WritesWait(STORE_UNAVAILABLE))
        await until(lambda: held_us(cluster, silent_us=1000))
        writing.set_result(None)
        shell.dispatch(WritesWait(""))
        await until(lambda: not held_us(cluster, silent_us=1000))
