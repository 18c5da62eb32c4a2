"""An unread stream is reported, and blocks neither other streams nor publishers."""

import asyncio
import logging
import struct
from collections.abc import Coroutine
from typing import Any
from unittest import mock

import msgspec
import pytest

from cluster.client import Subscription, subscriber
from cluster.client.core import unread
from cluster.client.core.delivery import KEPT_WINDOWS, Delivery
from cluster.client.core.inbox import Inbox
from cluster.client.core.positions import Positions
from cluster.client.core.protocol import ClientProtocol
from cluster.client.core.protocol import Durable as DurableClient
from cluster.client.core.requests import Request
from cluster.config import Config, Durable, Flow
from cluster.errors import ConfigError
from cluster.testing import LocalCluster
from cluster.wire.codec import encode_frame
from cluster.wire.frames import Done, Held, SetAside
from tests.support.clients.inboxes import consume
from tests.support.clients.scripted_broker import notify_frame
from tests.support.clients.server import WELCOME_BACK, decoded
from tests.support.cluster.faults import cut
from tests.support.conversation import simulated
from tests.support.waiting import deadline, until

WINDOW = 64
KEPT = KEPT_WINDOWS * WINDOW


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriber, "REPORT_S", 0.001)
    monkeypatch.setattr(subscriber, "HELD_S", 0.05)


def run(main: Coroutine[Any, Any, None]) -> None:
    async def limited() -> None:
        async with deadline():
            await main

    asyncio.run(limited())


def small(**durable: int) -> Config:
    return Config(flow=Flow(queue_messages=100), durable=Durable(**durable))


async def numbers_of(subscription: Subscription, count: int) -> list[int]:
    return [int((await anext(subscription)).attributes["n"]) for _ in range(count)]  # type: ignore[call-overload]


@pytest.mark.parametrize(
    ("policy", "reason"), [("drop_oldest", "drop_oldest"), ("drop_newest", "drop_newest"), ("block", "unread")]
)
def test_a_stream_that_nobody_reads_keeps_nobody_waiting(
    policy: str, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with LocalCluster(config=small()) as cluster, cluster.connect("lab", receive_window=WINDOW) as lab:
            read = await lab.subscribe("n >= 0")
            forgotten = await lab.subscribe("exists n", policy=policy)
            async with cluster.connect("roof") as roof:
                publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(1000)))
                assert await numbers_of(read, 1000) == list(range(1000))
                assert await publishing == 1000
            assert list(forgotten.dropped) == [reason]
            kept = 1000 - forgotten.dropped[reason]
            # A blocking stream can also hold the window that it received while it applied backpressure.
            assert KEPT <= kept <= KEPT + (WINDOW if policy == "block" else 0)
            first = 0 if policy == "drop_newest" else 1000 - kept
            assert await numbers_of(forgotten, kept) == list(range(first, first + kept))
            assert await lab.publish({"n": -1}) > 0
            assert await numbers_of(forgotten, 1) == [-1]

    run(main())
    (told,) = caplog.messages
    assert told.startswith("lab: nobody reads subscription 1 (exists n); ")


def test_the_newest_for_each_value_stays() -> None:
    async def main() -> None:
        async with LocalCluster(config=small()) as cluster, cluster.connect("lab", receive_window=WINDOW) as lab:
            read = await lab.subscribe("n >= 0")
            forgotten = await lab.subscribe("exists n", policy="latest_per_key(k)")
            publishing = asyncio.create_task(lab.publish_many({"n": n, "k": n % 2 == 0} for n in range(2000)))
            await numbers_of(read, 2000)
            await publishing
            got = await forgotten.take(5000)
            assert [one.attributes["n"] for one in got] == list(range(2000 - len(got), 2000))
            assert forgotten.dropped == {"latest_per_key": 2000 - len(got)}

    run(main())


def test_large_readings_that_nobody_reads_starve_nobody_either() -> None:
    async def main() -> None:
        config = Config(flow=Flow(flight_bytes=4000))
        async with LocalCluster(config=config) as cluster, cluster.connect("lab") as lab:
            read = await lab.subscribe("n >= 0")
            await lab.subscribe("exists picture", policy="drop_oldest")
            await lab.publish_many({"picture": "x" * 1000} for _ in range(10))
            await lab.publish({"n": 1})
            assert await numbers_of(read, 1) == [1]

    run(main())


def test_a_stream_alone_follows_its_policy() -> None:
    async def main() -> None:
        async with LocalCluster(config=small()) as cluster, cluster.connect("lab", receive_window=WINDOW) as lab:
            alone = await lab.subscribe("exists n", policy="drop_oldest")
            await lab.publish_many({"n": n} for n in range(1000))
            await lab.publish_many({"m": n} for n in range(1000))
            assert await numbers_of(alone, WINDOW + 100) == [*range(WINDOW), *range(900, 1000)]
            assert alone.dropped == {"drop_oldest": 1000 - WINDOW - 100}

    run(main())


def test_what_an_earlier_program_has_left_waits_on_disk(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster(config=small(queue_messages=500)) as cluster, cluster.connect("roof") as roof:
            async with cluster.connect("lab", durable=True) as lab:
                await lab.subscribe("n >= 0")
            async with cluster.connect("lab", durable=True, receive_window=WINDOW) as lab:
                changed = await lab.subscribe("n > -1")
                publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(2000)))
                assert await numbers_of(changed, 2000) == list(range(2000))
                await publishing
                left = await lab.take_up(0)
                assert await numbers_of(left, 500) == list(range(1500, 2000))
                await roof.publish({"n": 2000})
                assert await numbers_of(left, 1) == await numbers_of(changed, 1) == [2000]
                assert lab.dropped == {"quota": 1500}

    run(main())
    told, lost = caplog.messages
    assert told.startswith("lab: nobody reads subscription 0 (n >= 0); ")
    assert "held='close'" in told
    assert lost.startswith("lab: a full queue has dropped its oldest notifications")


def test_a_stream_of_a_durable_session_comes_again_when_it_is_read() -> None:
    async def main() -> None:
        async with LocalCluster(config=small()) as cluster, cluster.connect("roof") as roof:
            async with cluster.connect("lab", durable=True, receive_window=WINDOW) as lab:
                read, later = await lab.subscribe("n >= 0"), await lab.subscribe("exists n")
                publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(1000)))
                assert await numbers_of(read, 1000) == list(range(1000))
                await publishing
                assert await numbers_of(later, 600) == list(range(600))
            async with cluster.connect("lab", durable=True, receive_window=WINDOW) as lab:
                again = await lab.subscribe("exists n")  # the last one was handed out, and not acknowledged
                assert await numbers_of(again, 401) == list(range(599, 1000))

    run(main())


@pytest.mark.full
def test_unread_retained_messages_are_not_lost(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        config = small(queue_messages=200)
        async with LocalCluster(config=config) as cluster, cluster.connect("roof") as roof:
            await roof.publish_many(({"n": n} for n in range(1000)), valid_for=1000)
            async with cluster.connect("lab", durable=True, receive_window=WINDOW) as lab:
                later = await lab.subscribe("n >= 0", initial="valid")
                inbox = later._inbox
                for _ in range(3):
                    while not inbox.is_returning:
                        await asyncio.sleep(0)
                    while inbox.is_returning:
                        await asyncio.sleep(0)
                assert not inbox.aside, "the cluster can't keep apart what it is still giving"
                assert await numbers_of(later, 1000) == list(range(1000))
                assert not lab.dropped

    run(main())
    (told,) = caplog.messages
    assert "64 wait on the cluster's disk once its retained messages have arrived" in told


@pytest.mark.full
def test_it_moves_with_its_session(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster(connection_points=2) as cluster, cluster.connect("roof") as roof:
            at: dict[str, Any] = {"durable": True, "connection_point": 1, "receive_window": WINDOW}
            async with cluster.connect("lab", **at) as lab:
                await lab.subscribe("n >= 0")
            async with cluster.connect("lab", **at) as lab:
                changed = await lab.subscribe("n > -1")
                publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(500)))
                assert await numbers_of(changed, 500) == list(range(500))
                await publishing
                assert any("nobody reads subscription 0" in told for told in caplog.messages)
                await cluster.admin.scale(connection_points=1)
                await roof.publish_many({"n": n} for n in range(500, 1000))
                left = await lab.take_up(0)
                assert await numbers_of(left, 1000) == list(range(1000))
                assert await numbers_of(changed, 500) == list(range(500, 1000))

    run(main())


def test_a_lost_connection_changes_nothing() -> None:
    async def main() -> None:
        async with LocalCluster() as cluster, cluster.connect("roof") as roof:
            options: dict[str, Any] = {"durable": True, "receive_window": WINDOW, "backoff_s": (0.0, 0.0)}
            async with cluster.connect("lab", **options) as lab:
                read, later = await lab.subscribe("n >= 0"), await lab.subscribe("exists n")
                for begin in range(0, 1000, 100):
                    publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(begin, begin + 100)))
                    assert await numbers_of(read, 100) == list(range(begin, begin + 100))
                    await publishing
                    assert lab._channel.link is not None
                    lab._channel.link.end("cut")
                got: list[int] = []
                while len(set(got)) < 1000:
                    one = await anext(later)
                    assert one.redelivered or one.attributes["n"] not in got
                    got.append(int(one.attributes["n"]))  # type: ignore[call-overload]
                assert list(dict.fromkeys(got)) == list(range(1000))

    run(main())


def test_what_was_left_is_taken_up_without_a_connection() -> None:
    async def main() -> None:
        async with LocalCluster() as cluster, cluster.connect("roof") as roof:
            async with cluster.connect("lab", durable=True) as lab:
                await lab.subscribe("n >= 0")
            async with cluster.connect("lab", durable=True, receive_window=WINDOW, backoff_s=(0.0, 0.0)) as lab:
                read = await lab.subscribe("exists n")
                publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(500)))
                assert await numbers_of(read, 500) == list(range(500))
                await publishing
                assert lab._channel.link is not None
                lab._channel.link.end("cut")
                while lab.connected:
                    await asyncio.sleep(0)
                left = await lab.subscribe("n >= 0")
                assert await numbers_of(left, 500) == list(range(500))
                assert lab.reconnections == 1, "what was said without a connection was said twice on the next one"

    run(main())


def test_an_unread_stream_holds_a_bounded_number_of_retained_messages() -> None:
    delivery = Delivery(WINDOW)
    read, forgotten = Inbox(), Inbox("drop_oldest")
    delivery.open(0, read)
    delivery.open(1, forgotten, valid=True)
    delivery.set_aside(forgotten)
    for n in range(1, 1001):
        delivery.count_received(1)
        delivery.deliver(("roof", 1, 1), n, b"\x80", b"\1\0\0\0", counted=True, initial=True)
    assert [one.sequence for one in forgotten.queue] == list(range(1001 - KEPT, 1001))
    assert delivery.at_rest is False
    assert delivery.taken == 1000


def test_what_is_given_back_or_taken_up_was_not_read() -> None:
    delivery = Delivery(WINDOW)
    delivery.session_began(Positions(manual=False))
    left, watcher = Inbox(), unread.Unread(delivery)
    delivery.move([0, 1], left)
    for n in (1, 2):
        positions = struct.pack("<Q", n)
        delivery.notify(
            msgspec.structs.replace(notify_frame(({}, [n - 1]), first=n), positions=positions, redelivered=b"\0")
        )
    watcher._track_progress(left)
    delivery.move([0], Inbox())
    watcher._track_progress(left)
    assert not left.was_read
    delivery.give_back([1], [1], request=1)
    watcher._track_progress(left)
    assert not left.was_read


@pytest.mark.parametrize("cut", [False, True])
@pytest.mark.parametrize("knows", [False, True])
@pytest.mark.parametrize("is_one_read", [False, True])
def test_what_is_taken_up_while_it_is_given_back_comes_in_order(cut: bool, knows: bool, is_one_read: bool) -> None:
    def notifications(first: int, position: int, count: int) -> bytes:
        frame = notify_frame(*[({}, [0])] * count, first=first)
        positions = struct.pack(f"<{count}Q", *range(position, position + count))
        return encode_frame(msgspec.structs.replace(frame, positions=positions, redelivered=bytes(count)))

    welcome = msgspec.structs.replace(WELCOME_BACK, held=bytes(4), listed=1, sets_aside=True)
    protocol = ClientProtocol("lab", 77, 8, durable=DurableClient())
    protocol.connection_made()
    protocol.receive(encode_frame(welcome) + encode_frame(Held([(0, "a", "block")])))
    protocol.receive(notifications(1, 1, 3))
    left, inbox = protocol.delivery.left_behind, Inbox()
    assert left is not None
    protocol._send_set_aside([left])
    protocol.take_up([0], inbox)
    protocol.receive(notifications(4, 4, 1))
    assert not inbox.queue, "the first three come again, and before it"
    if cut:
        protocol.connection_lost()
        protocol.connection_made()
        protocol.receive(encode_frame(msgspec.structs.replace(welcome, listed=0, sets_aside=knows)))
        protocol.receive(notifications(1, 1, 4))
    frames = [encode_frame(Done(one.request)) for one in decoded(protocol.take_output()) if isinstance(one, SetAside)]
    if not cut or knows:
        frames.append(notifications(1, 5, 4))
    for data in [b"".join(frames)] if is_one_read else frames:
        for outcome in protocol.receive(data):
            if isinstance(outcome, Request) and outcome.settled is not None:
                outcome.settled(outcome)
    assert [one.sequence for one in inbox.queue] == [1, 2, 3, 4]
    while inbox.queue:
        consume(protocol.delivery, inbox)
    assert protocol.delivery.positions is not None
    assert protocol.delivery.positions.outstanding == 0


def test_only_these(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster() as cluster:
            async with cluster.connect("lab", durable=True) as lab:
                await lab.subscribe_many(["a > 1", "b > 1", "c > 1"])
            async with cluster.connect("lab", durable=True, held="close") as lab:
                await lab.subscribe("b > 1")
                while lab.held:
                    await asyncio.sleep(0)
            async with cluster.connect("lab", durable=True) as lab:
                assert list(lab.held.values()) == ["b > 1"]
                await lab.close_held()
                assert not lab.held
                await lab.close_held()
            async with cluster.connect("lab", durable=True) as lab:
                assert not lab.held
            with pytest.raises(ConfigError, match="held is for durable sessions"):
                cluster.connect("other", held="close")
            with pytest.raises(ConfigError, match="held is 'drop', it must be"):
                cluster.connect("lab", durable=True, held="drop")

    with caplog.at_level(logging.INFO):
        run(main())
    (told,) = caplog.messages
    assert told == "lab: closing subscription 0 (a > 1), subscription 2 (c > 1), left by an earlier program"


def test_an_unread_resumed_subscription_is_logged_even_without_traffic(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster() as cluster:
            async with cluster.connect("lab", durable=True) as lab:
                await lab.subscribe("a > 1")
            async with cluster.connect("lab", durable=True):
                while not caplog.messages:
                    await asyncio.sleep(0.001)

    run(main())
    assert "nobody reads subscription 0 (a > 1)" in caplog.messages[0]


def test_who_reads_everything_reads_what_was_left(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster() as cluster, cluster.connect("roof") as roof:
            async with cluster.connect("lab", durable=True) as lab:
                await lab.subscribe("n >= 0")
            async with cluster.connect("lab", durable=True) as lab:
                everything = lab.notifications()
                while lab._held_handle is not None:
                    await asyncio.sleep(0)
                await roof.publish({"n": 1})
                assert (await anext(everything)).attributes == {"n": 1}

    run(main())
    assert not caplog.messages


@simulated
async def test_a_reconnect_does_not_acknowledge_what_a_paused_stream_has_handed_out() -> None:
    async with LocalCluster() as cluster:
        async with cluster.connect("lab", durable=True, manual_ack=True, receive_window=4) as lab:
            subscription = await lab.subscribe("n >= 0")
            await lab.publish_many({"n": n} for n in range(4))
            await anext(subscription)
            await until(lambda: subscription._inbox.aside and not subscription._inbox.is_returning)
            cut(cluster, lab)
            await until(lambda: lab.reconnections and not subscription._inbox.is_returning)
        async with cluster.connect("lab", durable=True) as lab:
            assert await numbers_of(await lab.subscribe("n >= 0"), 1) == [0]


@pytest.mark.parametrize("manual_ack", [False, True])
@pytest.mark.parametrize("retry", ["before the cut", "after the cut", "between two cuts"])
@simulated
async def test_a_reconnect_keeps_what_a_paused_stream_has_refused(retry: str, manual_ack: bool) -> None:
    async with (
        LocalCluster() as cluster,
        cluster.connect("lab", durable=True, manual_ack=manual_ack, receive_window=4) as lab,
    ):
        subscription = await lab.subscribe("n >= 0")
        inbox = subscription._inbox
        await lab.publish_many({"n": n} for n in range(4))
        await (await anext(subscription)).refuse(delay=1 if retry == "before the cut" else 20)
        await until(lambda: inbox.aside and not inbox.is_returning)
        await asyncio.sleep(2)
        cut(cluster, lab)
        if retry == "between two cuts":  # the reply to SetAside is lost
            with mock.patch.object(Delivery, "given_back"):
                await asyncio.sleep(2)
            cut(cluster, lab)
        await asyncio.sleep(20)
        got = []
        while len(got) < 3 or subscription._queue:
            got.append((one := await anext(subscription)).attributes["n"])
            await one.ack()
        assert got == [0, 1, 2, 3]
        assert lab._protocol.delivery.positions.outstanding == 0
