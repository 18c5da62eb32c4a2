"""Roles on a real cluster: their limits throttle a user, and a change holds under load and while slices are killed.

The last test kills Ray's control service, which ends the shared cluster.
"""

import asyncio
import contextlib
import os
import signal
import struct
import time
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from bench.common.process import free_ports
from bench.hostile.attacks import costly_filters
from cluster import Client, connect
from cluster.client import Subscription
from cluster.errors import KittiwakeError
from cluster.users.secrets import made_secret, stored_secret
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from tests.live.support import control_service
from tests.support.processes import COMMAND, Up
from tests.support.waiting import WAIT_LIMIT_S, deadline

pytestmark = pytest.mark.live

SECRET = made_secret(b"kittiwake-live-tests")
ROLES = {"narrow": "district == 3", "wide": "district in (3, 4)"}
RATE = 2500
"""Publications per second. The user maria has two clients, so she receives up to twice as many notifications."""
LIMIT = 100
"""Publications per second that the user greedy may send, with all its CLIENTS."""
CLIENTS = 10
OPTIONS: dict[str, Any] = {"password": SECRET, "connect_timeout_s": WAIT_LIMIT_S}


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    folder = tmp_path_factory.mktemp("roles")
    users = folder / "users.yaml"
    users.touch(mode=0o600)
    secrets = f'secrets: ["{stored_secret(SECRET)}"]'
    users.write_text(
        "roles:\n"
        "  sensor: {publish: all}\n"
        "  operator: {publish: all, receive: all}\n"
        f"  greedy: {{publish: all, receive: all, limits: {{publications_per_s: {LIMIT}}}}}\n"
        + "".join(f"  {name}: {{receive: '{receive}'}}\n" for name, receive in ROLES.items())
        + f"users:\n  sensor: {{role: sensor, {secrets}}}\n  maria: {{role: wide, {secrets}}}\n"
        + f"  greedy: {{role: greedy, {secrets}}}\n  victim: {{role: operator, {secrets}}}\n"
    )
    layers = {"connection_points": 2, "access_points": 1, "matchers": 2, "exit_points": 1}
    made = Up(folder, name="roles", users="users.yaml", client_port={"port": free_ports(2)}, layers=layers)
    try:
        yield made.start()
    finally:
        made.kill_everything()


async def publish_all_the_time(client: Client) -> None:
    number = 0
    with contextlib.suppress(KittiwakeError):
        while True:
            number += 1
            await client.publish({"greedy": number}, ack="none")


async def subscribe_at_great_cost(client: Client) -> None:
    for text in costly_filters() * 3:
        with contextlib.suppress(KittiwakeError):
            await client.subscribe(text)


async def ignore_the_credit(url: str) -> str:
    """Publish far beyond the credit granted in Welcome, and return the code that closes the connection."""
    host, _, port = url.removeprefix("kittiwake://").rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    hello = frames.Hello(frames.VERSION, "greedy/rude", 1, 100, user="greedy", password=SECRET)
    writer.write(encode_frame(hello))
    one = msgpack.packb({"greedy": 0})
    count = 2 * LIMIT
    stream = FrameReader(1 << 24)
    while data := await reader.read(65536):
        for body in stream.feed(data):
            match decode_server_frame(body):
                case frames.Welcome():
                    lengths = struct.pack(f"<{count}I", *[len(one)] * count)
                    writer.write(encode_frame(frames.Publish(1, frames.ACKNOWLEDGE_NONE, lengths, one * count)))
                case frames.Bye(code):
                    writer.close()
                    return code
                case _:
                    pass
    return ""


async def exceed_limits(up: Up) -> tuple[int, float, str, list[int], int]:
    """Run the user `greedy` above its limits, alongside a well-behaved user.

    Returns: greedy's publication count, the elapsed seconds, the close code of its over-credit connection, the numbers
    that the other user received, and the number of disconnects.
    """
    url = up.endpoints[0]
    async with (
        connect(url, user="victim", client_id="victim/subscriber", **OPTIONS) as subscriber,
        connect(url, user="victim", client_id="victim/publisher", **OPTIONS) as publisher,
        contextlib.AsyncExitStack() as stack,
    ):
        got: list[int] = []
        mine, theirs = await subscriber.subscribe("victim > 0"), await subscriber.subscribe("greedy >= 0")
        greedy = [
            await stack.enter_async_context(connect(url, user="greedy", client_id=f"greedy/{number}", **OPTIONS))
            for number in range(CLIENTS)
        ]
        begin = time.monotonic()
        tasks = [asyncio.create_task(publish_all_the_time(client)) for client in greedy]
        tasks += [asyncio.create_task(subscribe_at_great_cost(client)) for client in greedy]
        end = await ignore_the_credit(url)
        count = 0

        async def listen() -> None:
            nonlocal count
            async for _ in theirs:
                count += 1

        tasks.append(asyncio.create_task(listen()))
        for number in range(1, 501):
            await publisher.publish({"victim": number})
            await asyncio.sleep(0.005)
        async with deadline():
            while len(got) < 500:
                got.append(int((await anext(mine)).attributes["victim"]))  # type: ignore[arg-type]
        elapsed_s = time.monotonic() - begin
        taken = count
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        lost = sum(client.reconnections for client in (subscriber, publisher, *greedy))
    return taken, elapsed_s, end, got, lost


def test_who_wants_too_much_is_held_to_its_rate_and_not_cut_off(up: Up) -> None:
    taken, elapsed_s, end, got, lost = asyncio.run(exceed_limits(up))
    # Allow for the initial burst: each client gets a share of one second's quota, and early clients a larger one.
    assert 0 < taken <= LIMIT * (elapsed_s + CLIENTS)
    assert end == "over_credit"
    assert got == list(range(1, 501))
    assert lost == 0


class Load:
    """Publishes odd numbers to district 3 and even numbers to district 4, and records which ones maria receives."""

    def __init__(self) -> None:
        self.sent = 0
        self.ends = False
        self.got: tuple[list[int], list[int]] = ([], [])

    async def publish(self, client: Client) -> None:
        while not self.ends:
            numbers = range(self.sent + 1, self.sent + 1 + RATE // 50)
            self.sent = numbers[-1]
            await client.publish_many([{"n": number, "district": 3 if number % 2 else 4} for number in numbers])
            await asyncio.sleep(0.02)

    async def listen(self, subscription: Subscription, place: int) -> None:
        async for one in subscription:
            if not one.redelivered:
                self.got[place].append(int(one.attributes["n"]))  # type: ignore[arg-type]

    async def heard(self, number: int) -> None:
        """Wait until both clients have got this number, or a later one."""
        async with deadline():
            while any(not got or got[-1] < number for got in self.got):
                await asyncio.sleep(0.02)


async def give(up: Up, role: str) -> None:
    """Give maria another role, as an operator does."""
    command = [*COMMAND, "user", "role", "maria", role, "--config", str(up.config_path)]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err.decode()
    assert b"in force at 2 of 2" in out + err


def pid_of(up: Up, layer: str, slot: int) -> int:
    rows: list[dict[str, Any]] = up.status()[1]["members"]
    return int(next(row["pid"] for row in rows if (row["layer"], row["slot"]) == (layer, slot)))


async def change_roles(up: Up) -> tuple[Load, list[tuple[str, int, int]]]:
    """Change maria's role four times, killing a slice during two changes. Return each role's range of numbers."""
    load = Load()
    urls = up.endpoints
    async with (
        connect(urls[0], user="sensor", **OPTIONS) as publisher,
        connect(urls[0], user="maria", client_id="maria/0", durable=True, **OPTIONS) as first,
        connect(urls[1], user="maria", client_id="maria/1", durable=True, **OPTIONS) as second,
    ):
        subscriptions = [await client.subscribe("n > 0") for client in (first, second)]
        listening = [asyncio.create_task(load.listen(one, place)) for place, one in enumerate(subscriptions)]
        publishing = asyncio.create_task(load.publish(publisher))
        stretches = []
        for role, victim in (("narrow", None), ("wide", "matcher"), ("narrow", "connection_point"), ("wide", None)):
            await load.heard(load.sent + 1)
            if victim is not None:
                os.kill(pid_of(up, victim, 1), signal.SIGKILL)
            await give(up, role)
            begin = load.sent + 1
            await load.heard(begin + RATE // 2)
            stretches.append((role, begin, load.sent))
        load.ends = True
        await publishing
        await load.heard(load.sent - 1)
        for task in listening:
            task.cancel()
        await asyncio.gather(*listening, return_exceptions=True)
    return load, stretches


def test_a_role_holds_when_the_command_returns_and_nothing_allowed_is_lost(up: Up) -> None:
    load, stretches = asyncio.run(change_roles(up))
    for got in load.got:
        assert len(got) == len(set(got)), "doubled"
        district_3 = {number for number in got if number % 2}
        assert district_3 == set(range(1, load.sent + 1, 2)), "lost"
        for role, begin, end in stretches:
            district_4 = {number for number in got if number % 2 == 0 and begin <= number <= end}
            assert district_4 == (set(range(begin + begin % 2, end + 1, 2)) if role == "wide" else set()), role


def test_clients_log_in_subscribe_and_publish_without_rays_control_service(up: Up) -> None:
    async def story() -> None:
        async with (
            connect(up.endpoints[0], user="victim", **OPTIONS) as publisher,
            connect(up.endpoints[1], user="victim", **OPTIONS) as subscriber,
        ):
            subscription = await subscriber.subscribe("exists headless")
            await publisher.publish_many({"headless": number} for number in range(100))
            assert [(await anext(subscription)).attributes["headless"] for _ in range(100)] == list(range(100))

    os.kill(control_service(up), signal.SIGSTOP)  # its death would end the broker
    try:
        asyncio.run(asyncio.wait_for(story(), WAIT_LIMIT_S))
    finally:
        up.kill()  # a clean shutdown would wait for the control service
