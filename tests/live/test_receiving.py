"""Changes a user's receive permissions on a real cluster, under load and while slices are killed."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from bench.common.process import free_ports
from cluster import Client, connect
from cluster.client import Subscription
from cluster.users.secrets import made_secret, stored_secret
from tests.live.processes import COMMAND, PATIENCE_S, Up

pytestmark = pytest.mark.live

SECRET = made_secret(b"kittiwake-live-tests")
ROLES = {"narrow": "district == 3", "wide": "district in (3, 4)"}
RATE = 2500
"""Publications per second. The user maria has two clients, so she receives up to twice as many notifications."""


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    folder = tmp_path_factory.mktemp("receiving")
    users = folder / "users.yaml"
    users.touch(mode=0o600)
    secrets = f'secrets: ["{stored_secret(SECRET)}"]'
    users.write_text(
        "roles:\n"
        "  sensor: {publish: all}\n"
        + "".join(f"  {name}: {{receive: '{receive}'}}\n" for name, receive in ROLES.items())
        + f"users:\n  sensor: {{role: sensor, {secrets}}}\n  maria: {{role: wide, {secrets}}}\n"
    )
    layers = {"connection_points": 2, "access_points": 1, "matchers": 2, "exit_points": 1}
    made = Up(folder, name="receiving", users="users.yaml", client_port={"port": free_ports(2)}, layers=layers)
    try:
        yield made.start()
    finally:
        made.kill_everything()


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
        async with asyncio.timeout(PATIENCE_S):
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


async def run(up: Up) -> tuple[Load, list[tuple[str, int, int]]]:
    """Change maria's role four times, killing a slice during two changes. Return each role's range of numbers."""
    load = Load()
    urls = up.endpoints
    options: dict[str, Any] = {"password": SECRET, "connect_timeout_s": PATIENCE_S}
    async with (
        connect(urls[0], user="sensor", **options) as publisher,
        connect(urls[0], user="maria", client_id="maria/0", durable=True, **options) as first,
        connect(urls[1], user="maria", client_id="maria/1", durable=True, **options) as second,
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
    load, stretches = asyncio.run(run(up))
    for got in load.got:
        assert len(got) == len(set(got)), "doubled"
        district_3 = {number for number in got if number % 2}
        assert district_3 == set(range(1, load.sent + 1, 2)), "lost"
        for role, begin, end in stretches:
            district_4 = {number for number in got if number % 2 == 0 and begin <= number <= end}
            assert district_4 == (set(range(begin + begin % 2, end + 1, 2)) if role == "wide" else set()), role
