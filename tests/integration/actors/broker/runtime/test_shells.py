"""An in-process cluster of shells over loopback sockets: disconnecting a lane loses no messages."""

import asyncio
import random
import secrets
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from actors.broker.runtime.lanes import CONGESTED_BYTES
from actors.broker.runtime.start import Clocked
from actors.broker.storage.database import StoreError
from cluster.client import Client, connect
from cluster.config import ClientPort, Flow, Layers, TlsFiles
from cluster.errors import KittiwakeError
from cluster.membership.member import make_machine
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    OPERATOR,
    Again,
    Connect,
    Delivered,
    Disconnect,
    Event,
    Explained,
    Flush,
    Flushed,
    Instruction,
    Kill,
    LaneDown,
    LaneUp,
    Member,
    Peer,
    Persist,
    Received,
    RoundEnded,
    SeenLately,
    Send,
    Spawn,
    StatusRequest,
    Stop,
    Tick,
)
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import VERSION, Hello, Refused, Subscribe
from tests.support.brokers.shells import LOOPBACK, MANY, Actor, Script, actors, read, sockets
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority


@conversation
async def test_a_cluster_over_sockets_delivers() -> None:
    async with (
        sockets(layers=MANY) as cluster,
        connect(cluster.doors[0], client_id="p") as publisher,
        connect(cluster.doors[1], client_id="s") as subscriber,
    ):
        subscription = await subscriber.subscribe("n >= 10")
        await publisher.publish_many({"n": number} for number in range(100))
        got: dict[str, list[int]] = {}
        await read(subscription, 90, got)
        assert got == {"p": list(range(10, 100))}


@pytest.mark.full
@conversation
async def test_cut_lanes_lose_and_duplicate_nothing() -> None:
    """Random lane ends are disconnected repeatedly while three publishers publish and filters change."""
    rng = random.Random(1)
    total = 4000
    async with sockets(layers=MANY) as cluster:
        publishers: list[Client] = [
            await connect(cluster.doors[place % 2], client_id=f"p{place}") for place in range(3)
        ]
        async with connect(cluster.doors[1], client_id="s") as subscriber:
            subscription = await subscriber.subscribe("exists n")
            updating = await subscriber.subscribe("other == 1")
            got: dict[str, list[int]] = {}
            reading = asyncio.create_task(read(subscription, 3 * total, got))

            async def publish(publisher: Client) -> None:
                for begin in range(0, total, 50):
                    await publisher.publish_many({"n": begin + step} for step in range(50))

            sending = asyncio.gather(*map(publish, publishers))
            cuts = 0
            while not reading.done():
                if not sending.done():
                    _, link = rng.choice(cluster.links())
                    if link.protocol is not None:
                        link.protocol.abort("cut by the test")
                        cuts += 1
                    await updating.update(f"other == {cuts}")
                await asyncio.sleep(0.005)
            await sending
            assert got == {publisher.client_id: list(range(total)) for publisher in publishers}
            assert cuts > 20
            await publishers[0].publish({"n": -1})
            assert (await anext(subscription)).attributes == {"n": -1}, "no double is on its way"
        assert [one.reconnections for one in publishers] == [0, 0, 0]
        for publisher in publishers:
            await publisher.close()
        assert cluster.gauge(CONNECTION_POINT, "accepted") == 3 * total + 1
        while cluster.coordinator.status()["lost"]:
            await asyncio.sleep(0.01)  # the lane that was cut last


@conversation
async def test_each_slice_knows_the_time_before_any_other_event(monkeypatch) -> None:
    first = {}

    def recording(peer, *arguments):
        machine = make_machine(peer, *arguments)
        handle = machine.handle
        machine.handle = lambda event: (first.setdefault(peer, event), handle(event))[1]
        return machine

    monkeypatch.setattr("actors.broker.runtime.start.make_machine", recording)
    began_ms = time.monotonic_ns() // 1_000_000
    async with sockets() as cluster:
        assert first.keys() == cluster.roles.keys()
        assert all(type(event) is Tick and event.now_ms >= began_ms and event.time_us for event in first.values())


@conversation
async def test_a_stranger_at_a_lane_port_disturbs_nobody() -> None:
    async with sockets() as cluster:
        ports = [shell.lanes._sockets._acceptor._sockets[0].getsockname()[1] for shell in cluster.shells.values()]
        async with connect(cluster.doors[0], client_id="lab") as client:
            subscription = await client.subscribe("exists n")
            for number, port in enumerate(ports * 4):
                reader, writer = await asyncio.open_connection(LOOPBACK, port)
                writer.write(secrets.token_bytes(100))
                assert await reader.read() == b""
                writer.close()
                await client.publish({"n": number})
                assert (await anext(subscription)).attributes == {"n": number}
        assert all(
            link.protocol is not None for shell in cluster.shells.values() for link in shell.lanes.links.values()
        )


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@conversation
async def test_a_client_that_reads_nothing_is_not_read_either(has_tls: bool, tmp_path: Path) -> None:
    """Unread output stays bounded and other clients continue. Once the client reads, it receives everything."""
    flow = Flow(flight_bytes=1 << 16)
    port_settings, way, options = ClientPort(port=0), {}, {}
    if has_tls:
        authority = Authority(tmp_path)
        certificate, key = authority.certificate(LOOPBACK)
        port_settings = ClientPort(port=0, tls=TlsFiles(certificate=str(certificate), key=str(key)))
        options = {"ca": authority.file}
        way = {"ssl": ssl.create_default_context(cafile=authority.file)}
    async with sockets(flow=flow, client_port=port_settings) as cluster:
        host, _, port = cluster.doors[0].removeprefix("kittiwake://").rpartition(":")
        shell = cluster.shells[Peer(CONNECTION_POINT, 0)]
        while shell.clients.acceptor is None or not shell.clients.acceptor.is_open:
            await asyncio.sleep(0.001)  # the coordinator starts serving before the connection point is notified
        reader, writer = await asyncio.open_connection(host, int(port), limit=4096, **way)
        writer.write(encode_frame(Hello(VERSION, "deaf", 1, 10)))
        assert await reader.read(4096)  # the Welcome frame
        (deaf,) = shell.clients.sockets.values()
        # With the kernel's buffers at their default size, it takes several times as many requests to fill them.
        deaf._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 14)
        requests = 20_000
        asked = asyncio.create_task(
            _ask(writer, requests, lambda number: encode_frame(Subscribe(number, 0, "x" * 40, "block")))
        )
        machine: Any = cluster.roles[Peer(CONNECTION_POINT, 0)].machine
        while not any(one.full_ms is not None for one in machine.parts.table.connections.values()):
            await asyncio.sleep(0.01)
        url = cluster.doors[0].replace("kittiwake:", "kittiwakes:") if has_tls else cluster.doors[0]
        async with connect(url, client_id="other", **options) as other:
            subscription = await other.subscribe("exists n")
            for number in range(100):
                await other.publish({"n": number})
                assert (await anext(subscription)).attributes == {"n": number}
        assert deaf._transport.get_write_buffer_size() < 1 << 20  # type: ignore[union-attr]
        frames = FrameReader(1 << 20)
        answers: list[int] = []
        size = 0
        while len(answers) < requests:
            for body in frames.feed(await reader.read(1 << 16)):
                size += len(body)
                frame = decode_server_frame(body)
                if isinstance(frame, Refused):
                    answers.append(frame.request)
        assert answers == list(range(requests))
        assert size > 1.25 * (1 << 20), "too few answers to exceed the limit"
        await asked
        writer.close()


async def _ask(writer: asyncio.StreamWriter, count: int, frame: Callable[[int], bytes]) -> None:
    for number in range(count):
        writer.write(frame(number))
        if number % 500 == 0:
            await writer.drain()


# While it serves -----------------------------------------------------------------------------------------------------


@pytest.mark.full
@conversation
async def test_layers_grow_and_shrink_under_traffic() -> None:
    async with (
        sockets() as cluster,
        connect(cluster.doors[0], client_id="p") as publisher,
        connect(cluster.doors[0], client_id="s") as subscriber,
    ):
        group = await subscriber.subscribe_many([f"rest == {rest}" for rest in range(7)])
        got: list[int] = []
        sent = 0
        done = False

        async def publish() -> None:
            nonlocal sent
            while not done:
                await publisher.publish_many({"n": sent + step, "rest": (sent + step) % 7} for step in range(10))
                sent += 10

        async def read_all() -> None:
            async for one in group:
                if one.attributes["n"] < 0:
                    return
                assert one.subscription_ids == (one.attributes["n"] % 7,)
                got.append(one.attributes["n"])

        publishing, reading = asyncio.create_task(publish()), asyncio.create_task(read_all())
        steps: list[Any] = [
            {"matchers": 3, "exit_points": 2},
            {"access_points": 2, "strategy": "all_at_once"},
            {"replace": [("matcher", 1), ("exit_point", 0)], "strategy": "all_at_once"},
            {"matchers": 1, "exit_points": 1, "access_points": 1},
        ]
        for step in steps:
            operation = await cluster.admin.scale(**step)
            assert operation["state"] == "done", operation
            assert operation["groups_moved"] == operation["groups_minimum"]
        done = True
        await publishing
        await publisher.publish({"n": -1, "rest": 0})
        await reading
        assert got == list(range(sent))
        assert publisher.reconnections == subscriber.reconnections == 0
        while len(cluster.roles) > 4:
            await asyncio.sleep(0.01)  # the operation ends with the view change; departing slices may stop later
        assert {(peer.layer, peer.slot) for peer in cluster.roles} == {
            (CONNECTION_POINT, 0),
            (ACCESS_POINT, 0),
            (MATCHER, 0),
            (EXIT_POINT, 1),  # the lower of those after the replacement
        }
        assert len(cluster.ended) == 6
        status = await cluster.admin.status()
        assert (status["state"], status["lost"], len(status["members"])) == ("serving", 0, 4)
        memory, history = cluster.store.read()
        assert memory is not None
        assert [one.state for one in history] == ["done"] * 4
        assert memory.view is not None
        assert memory.view.epoch == status["epoch"]


@conversation
async def test_roles_that_die_under_traffic_are_brought_back_and_nothing_is_lost_or_duplicated() -> None:
    async with (
        sockets(layers=Layers(matchers=2)) as cluster,
        connect(cluster.doors[0], client_id="p") as publisher,
        connect(cluster.doors[0], client_id="s") as subscriber,
    ):
        group = await subscriber.subscribe_many([f"rest == {rest}" for rest in range(7)])
        got: list[int] = []
        sent = 0
        done = False

        async def publish() -> None:
            nonlocal sent
            while not done:
                await publisher.publish_many({"n": sent + step, "rest": (sent + step) % 7} for step in range(10))
                sent += 10

        async def read_all() -> None:
            async for one in group:
                if one.attributes["n"] < 0:
                    return
                assert one.subscription_ids == (one.attributes["n"] % 7,)
                got.append(one.attributes["n"])

        publishing, reading = asyncio.create_task(publish()), asyncio.create_task(read_all())
        dead = [Peer(MATCHER, 1), Peer(EXIT_POINT, 0), Peer(CONNECTION_POINT, 0)]
        for number, peer in enumerate(dead, start=1):
            before = sent
            while sent == before:
                await asyncio.sleep(0.01)
            await cluster.die(peer)
            while cluster.coordinator.status()["recovered"] != number:
                await asyncio.sleep(0.01)
        done = True
        await publishing
        while not reading.done():
            # The subscriber may reconnect after the publisher, and misses whatever was published before that.
            await publisher.publish({"n": -1, "rest": 0})
            await asyncio.wait([reading], timeout=0.1)
        await reading
        assert got == sorted(set(got)), "in order, and once"
        assert publisher.reconnections == subscriber.reconnections == 1, "its door was opened again where it was"
        # The subscriber's session died with its connection point; only messages from that outage may be missing.
        missing = sorted(set(range(sent)) - set(got))
        assert missing == [] or missing == list(range(missing[0], missing[-1] + 1))
        status = await cluster.admin.status()
        assert [one["replaced"] for one in status["recoveries"]] == [[str(peer)] for peer in dead]
        assert cluster.gauge("connection_point", "unacknowledged_bytes") == 0
        assert (
            sum(role.machine.gauges()["subscriptions"] for role in cluster.roles.values() if role.peer.layer == MATCHER)
            == 7
        )


@pytest.mark.full
@conversation
async def test_what_cannot_be_started_ends_the_operation_and_nothing_else() -> None:
    async with sockets() as cluster, connect(cluster.doors[0], client_id="lab") as client:
        cluster.broken.add(Peer(MATCHER, 1))
        operation = await cluster.admin.scale(matchers=2)
        assert operation["state"] == "aborted"
        assert operation["reason"] == "matcher 1 could not be started: broken by the test"
        cluster.broken.clear()
        assert (await cluster.admin.scale(matchers=2))["state"] == "done"
        subscription = await client.subscribe("exists n")
        await client.publish({"n": 1})
        assert (await anext(subscription)).attributes == {"n": 1}
        with pytest.raises(KittiwakeError, match=r"matcher 7 is not in the cluster; its slots are 0, 1"):
            await cluster.admin.replace("matcher", 7)


# A shell alone -------------------------------------------------------------------------------------------------------


@conversation
async def test_flushed_comes_when_all_that_was_sent_is_taken() -> None:
    async with actors((MATCHER, 1), (EXIT_POINT, 1)) as (one, other):
        await one.connect(other)
        taken: list[int] = []
        one.shell.perform([Send(other.peer, Delivered([number])) for number in range(9)] + [Flush()])
        while not one.script.count(Flushed()):
            taken = [event.message.tokens[0] for event in other.script.events if isinstance(event, Received)]
            assert any(link.lane.held_bytes for link in one.shell.lanes.links.values() if link.protocol is not None)
            await asyncio.sleep(0)
        taken = [event.message.tokens[0] for event in other.script.events if isinstance(event, Received)]
        assert taken == list(range(9))
        assert not any(link.lane.held_bytes for link in one.shell.lanes.links.values())
        one.script.events.clear()
        one.shell.perform([Flush()])  # there is nothing
        await one.script.until(Flushed())


@conversation
async def test_flushed_waits_for_a_lane_without_a_connection_until_it_is_let_go_of() -> None:
    async with actors((MATCHER, 1), (EXIT_POINT, 1)) as (one, other):
        await one.connect(other)
        await other.shell.stop()
        await one.script.until(LaneDown(other.peer))
        one.shell.perform([Send(other.peer, Delivered([1])), Flush()])
        for _ in range(3):
            one.shell._tick()
        assert not one.script.count(Flushed())
        one.shell.perform([Disconnect(other.member)])
        await one.script.until(Flushed())


@conversation
async def test_who_asks_to_be_drained_after_a_rest_has_one_whatever_else_comes() -> None:
    """A slow turn is followed by an equally long pause, which turns triggered by other events do not cancel."""
    async with actors((MATCHER, 1)) as (one,):
        drains: list[bool] = []

        def handle(event: Event) -> list[Instruction]:
            if not isinstance(event, RoundEnded):
                return []
            drains.append(event.rested)
            if not event.rested or len(drains) > 10:
                return []
            time.sleep(0.02)
            return [Again(rest=True)]

        one.script.handle = handle  # type: ignore[method-assign]
        one.shell.post(Tick(1))
        while len(drains) < 10:
            one.shell.post(Tick(1))
            await asyncio.sleep(0.005)
        assert drains[0], "nothing had been asked for"
        assert False in drains, "no turn fell into a rest"
        assert drains.count(True) > 1, "rests end"


@conversation
async def test_the_round_after_a_rest_is_told_the_time_of_the_step() -> None:
    async with actors((MATCHER, 1)) as (one,):
        steps_ns: list[int] = []

        def handle(event: Event) -> list[Instruction]:
            if not isinstance(event, RoundEnded) or not event.rested:
                return []
            steps_ns.append(event.step_ns)
            return [Again(rest=True)] if len(steps_ns) == 1 else []

        one.script.handle = handle  # type: ignore[method-assign]
        one.shell.post(Tick(1))
        while len(steps_ns) < 2:
            await asyncio.sleep(0.005)
        assert steps_ns[0] == 0 < steps_ns[1]


@conversation
async def test_bulk_data_waits_while_its_lane_is_congested() -> None:
    async with actors((MATCHER, 1), (EXIT_POINT, 1)) as (one, other):
        await one.connect(other)
        await other.script.until(LaneUp(one.peer))
        (protocol,) = other.shell.lanes._owners
        protocol.pause()
        held: list[int] = []

        def handle(event: Event) -> list[Instruction]:
            if not isinstance(event, RoundEnded) or not event.rested or len(held) == 20:
                return []
            held.append(one.shell.lanes.links[other.peer].lane.held_bytes)
            chunk = SeenLately(bytes(CONGESTED_BYTES // 4))
            return [Send(other.peer, chunk), Again(rest=True, is_urgent=True, receivers=(other.peer,))]

        one.script.handle = handle  # type: ignore[method-assign]
        one.shell.post(Tick(1))
        while len(held) < 4:
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.05)
        assert len(held) == 4
        protocol.resume()
        while len(held) < 20:
            await asyncio.sleep(0.005)
        assert max(held) < CONGESTED_BYTES


@conversation
async def test_a_peer_that_is_gone_gets_nothing_and_is_not_let_in_again() -> None:
    async with actors((MATCHER, 1), (EXIT_POINT, 1), (EXIT_POINT, 2)) as (one, old, new):
        await one.connect(old)
        await old.connect(one)  # does nothing: there is a lane
        one.shell.perform([Disconnect(old.member), Send(old.peer, Delivered([1]))])
        await old.script.until(LaneDown(one.peer))
        old.shell.lanes.links.clear()
        old.shell.perform([Connect(one.member)])
        for _ in range(20):
            await asyncio.sleep(0.001)
        assert one.peer in old.shell.lanes.links, "it goes on trying"
        assert one.script.count(LaneUp(old.peer)) == 1, "and is not let in"
        await new.connect(one)
        one.shell.perform([Disconnect(old.member), Send(new.peer, Delivered([2]))])  # an older one than there is
        await new.script.until(Received(one.peer, Delivered([2])))
        assert not one.failures


@conversation
async def test_a_peer_that_never_was_is_a_mistake() -> None:
    class Sender(Script):
        def handle(self, event: Event) -> list[Instruction]:
            return [Send(Peer(MATCHER, 9), Delivered([1]))] if isinstance(event, LaneUp) else []

    async with actors((MATCHER, 1)) as (one,):
        one.shell.handler = Sender()
        one.shell.dispatch(LaneUp(Peer(EXIT_POINT, 0)))
        assert [str(error) for error in one.failures] == ["matcher 0 has no lane to matcher 9"]


class Recorder:
    """A fake supervisor that records its requests. `full` simulates a full disk."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, Any]] = []
        self.full = False

    def spawn(self, peer: Peer, incarnation: int, client_address: str, node: str, process: str) -> None:
        self.asked.append(("spawn", (peer, incarnation, client_address)))

    def stop(self, peer: Peer, incarnation: int) -> None:
        self.asked.append(("stop", (peer, incarnation)))

    def kill(self, peer: Peer, incarnation: int, host: str, pid: int) -> None:
        self.asked.append(("kill", (peer, incarnation, host, pid)))

    def persist(self, memory: bytes, entry: tuple[int, bytes] | None) -> None:
        if self.full:
            raise StoreError("the disk is full")
        self.asked.append(("persist", (memory, entry)))


@conversation
async def test_what_follows_from_a_memory_waits_until_it_is_on_disk() -> None:
    peer = Peer(MATCHER, 1)

    class Deciding(Script):
        def handle(self, event: Event) -> list[Instruction]:
            asked = [Persist(b"m", (1, b"{}")), Spawn(peer, 5, "door"), Stop(peer, 4), Kill(peer, 3, "host", 99)]
            return asked if isinstance(event, LaneUp) else []

    async with actors((COORDINATOR, 1)) as (one,):
        supervisor = Recorder()
        one.shell.handler = Deciding()
        one.shell.supervisor = supervisor
        one.shell.dispatch(LaneUp(peer))
        assert supervisor.asked == [
            ("persist", (b"m", (1, b"{}"))),
            ("spawn", (peer, 5, "door")),
            ("stop", (peer, 4)),
            ("kill", (peer, 3, "host", 99)),
        ]
        supervisor.full = True
        one.shell.dispatch(LaneUp(peer))
        assert len(supervisor.asked) == 4, "nothing follows from what is not on disk"
        assert [str(error) for error in one.failures] == ["the disk is full"]


def test_the_coordinator_knows_the_time_of_each_event() -> None:
    told: list[Event] = []

    class Machine:
        def handle(self, event: Event) -> list[Instruction]:
            told.append(event)
            return []

    clocked = Clocked(Machine())  # type: ignore[arg-type]
    asked = Received(Peer("operator", 0), StatusRequest())
    clocked.handle(asked)
    tick, event = told
    assert isinstance(tick, Tick)
    assert tick.now_ms > 0
    assert event == asked
    told.clear()
    clocked.handle(Tick(5))
    clocked.handle(RoundEnded())
    assert told == [Tick(5), RoundEnded()], "these need no other"


@conversation
async def test_a_restarted_coordinator_is_found_at_the_same_address() -> None:
    async with actors((MATCHER, 5), (COORDINATOR, 1)) as (role, first):
        place = first.member
        role.shell.perform([Connect(Member(*first.peer, 0, place.host, place.port))])
        await asyncio.gather(role.script.until(LaneUp(first.peer)), first.script.until(LaneUp(role.peer)))
        role.shell.perform([Send(first.peer, Delivered([1]))])
        await first.script.until(Received(role.peer, Delivered([1])))
        (link,) = role.shell.lanes.links.values()
        assert link.protocol is not None
        link.protocol.abort("cut by the test")
        while role.script.count(LaneUp(first.peer)) < 2:
            await asyncio.sleep(0.001)
        role.shell.perform([Send(first.peer, Delivered([2]))])
        await first.script.until(Received(role.peer, Delivered([2])))  # the same lane goes on
        await first.shell.stop()
        await role.script.until(LaneDown(first.peer))
        role.shell.perform([Send(first.peer, Delivered([3]))])  # lost, because the recipient's incarnation has ended
        second = Actor(COORDINATOR, 2)
        await second.shell.listen(LOOPBACK, place.port)
        await second.script.until(LaneUp(role.peer))
        while role.script.count(LaneUp(first.peer)) < 3:
            await asyncio.sleep(0.001)
        role.shell.perform([Send(first.peer, Delivered([4]))])
        await second.script.until(Received(role.peer, Delivered([4])))
        assert not second.script.count(Received(role.peer, Delivered([3])))
        await second.shell.stop()


@conversation
async def test_why_is_asked_over_sockets_of_two_connection_points() -> None:
    async with (
        sockets(layers=MANY) as cluster,
        connect(cluster.doors[0], client_id="roof") as roof,
        connect(cluster.doors[1], client_id="lab") as lab,
    ):
        subscription = await lab.subscribe("n >= 10")
        await roof.publish({"n": 9})
        await roof.publish({"n": 10})
        assert (await anext(subscription)).sequence == 2
        who: dict[str, Any] = {"client_id": "lab", "number": subscription.id, "publisher": "roof"}
        codes = [
            (await cluster.admin.why({"n": n}, sequence=sequence, **who))["delivery"]["code"]
            for sequence, n in ((1, 9), (2, 10), (3, 10))
        ]
        assert codes[0] == "not_matching"
        assert codes[1] in ("delivered", "consumed")
        assert codes[2] == "not_published"


@conversation
async def test_an_operator_that_leaves_before_its_answer_does_no_harm() -> None:
    async with sockets() as cluster, connect(cluster.doors[0], client_id="lab") as lab:
        await lab.subscribe("exists n")
        peer = Peer(CONNECTION_POINT, 0)
        handler = cluster.shells[peer].handler
        cluster.shells[peer].handler = None  # it answers nothing
        asking = asyncio.create_task(cluster.admin.why({"n": 1}, client_id="lab"))
        questions = cluster.coordinator._queries
        while not questions._pending:
            await asyncio.sleep(0.001)
        asking.cancel()
        coordinator = cluster.shells[COORDINATOR_PEER]
        while any(link.layer == OPERATOR for link in coordinator.lanes.links):
            await asyncio.sleep(0.001)
        (number,) = questions._pending
        cluster.shells[peer].handler = handler
        coordinator.dispatch(Received(peer, Explained(number, b"{}")))
        assert not questions._pending
        assert (await cluster.admin.why({"n": 1}, client_id="lab"))["matches"] is True
