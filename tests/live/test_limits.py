"""On a real cluster, a user who exceeds the role's limits is throttled, and other users lose nothing."""

from __future__ import annotations

import asyncio
import contextlib
import struct
import time
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from bench.common.process import free_ports
from bench.hostile.attacks import costly_filters
from cluster import Client, connect
from cluster.errors import KittiwakeError
from cluster.users.secrets import made_secret, stored_secret
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from tests.live.processes import PATIENCE_S, Up

pytestmark = pytest.mark.live

SECRET = made_secret(b"kittiwake-live-tests")
RATE = 100
CLIENTS = 10
OPTIONS: dict[str, Any] = {"password": SECRET, "connect_timeout_s": PATIENCE_S}


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    folder = tmp_path_factory.mktemp("limits")
    users = folder / "users.yaml"
    users.touch(mode=0o600)
    secrets = f'secrets: ["{stored_secret(SECRET)}"]'
    users.write_text(
        "roles:\n"
        f"  greedy: {{publish: all, receive: all, limits: {{publications_per_s: {RATE}}}}}\n"
        "  operator: {publish: all, receive: all}\n"
        f"users:\n  greedy: {{role: greedy, {secrets}}}\n  victim: {{role: operator, {secrets}}}\n"
    )
    made = Up(folder, name="limits", users="users.yaml", client_port={"port": free_ports(1)})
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
    count = 2 * RATE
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


async def run(up: Up) -> tuple[int, float, str, list[int], int]:
    """Run the user `greedy` above its limits, alongside a well-behaved user.

    Returns: greedy's publication count, the elapsed seconds, the close code of its over-credit connection, the numbers
    that the other user received, and the number of disconnects.
    """
    (url,) = up.endpoints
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
        async with asyncio.timeout(PATIENCE_S):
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
    taken, elapsed_s, end, got, lost = asyncio.run(run(up))
    # Allow for the initial burst: each client gets a share of one second's quota, and early clients a larger one.
    assert 0 < taken <= RATE * (elapsed_s + CLIENTS)
    assert end == "over_credit"
    assert got == list(range(1, 501))
    assert lost == 0
