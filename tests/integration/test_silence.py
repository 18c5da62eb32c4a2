"""Programs and commands explain why an expected publication has not arrived."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes import COMMAND, TAIL, end, printed
from tests.support.waiting import wait_for

Served = tuple[str, subprocess.Popen[str]]

DEAF = """
import asyncio, sys
from kittiwake import connect

async def main(url, filter, publish):
    async with connect(url, client_id="lab", durable=True, expires="1h") as lab:
        alarms = await lab.subscribe(filter)
        if publish:
            async with connect(url, client_id="roof") as roof, asyncio.timeout(100):
                publishing = asyncio.create_task(roof.publish_many({"no2": 100.0 + n} for n in range(12000)))
                got = [(await anext(alarms)).attributes["no2"] for _ in range(12000)]
                print(got == [100.0 + n for n in range(12000)], await publishing, lab.held)

asyncio.run(main(sys.argv[1], sys.argv[2], len(sys.argv) > 3))
"""

README = """
import asyncio, sys
from kittiwake import F, connect

async def main(url):
    async with connect(url, client_id="readme") as client:
        subscription = await client.subscribe("no2 > 40 and lat between 40.38 and 40.45")
        same = await client.subscribe((F.no2 > 40) & F.lat.between(40.38, 40.45), policy="drop_oldest")
        readings = ({"station": "Retiro", "no2": float(n), "lat": 40.41} for n in range(12000))
        publishing = asyncio.create_task(client.publish_many(readings))
        async for notification in subscription:
            if notification.attributes["no2"] == 11999.0:
                break
        print(await publishing, dict(subscription.dropped))

asyncio.run(main(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    """Run a cluster in a separate process; yield its address and the process."""
    command = [sys.executable, "-m", "tests.support.brokers.served"]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        yield process.stdout.readline().strip(), process
        process.stdin.close()
        assert process.wait(100) == 0
    finally:
        end(process)
        process.stdout.close()


@pytest.mark.full
def test_a_program_with_another_filter_hears_everything(served: Served) -> None:
    url, _ = served
    printed([sys.executable, "-c", DEAF, url, "no2 > 40"])
    assert printed([sys.executable, "-c", DEAF, url, "no2 > 50", "publish"]) == "True 12000 {0: 'no2 > 40'}\n"


@pytest.mark.full
def test_the_example_of_the_readme_goes_on(served: Served) -> None:
    assert printed([sys.executable, "-c", README, served[0]]) == "12000 {}\n"


@pytest.mark.slow
def test_sub_reports_why_nothing_arrives_and_when_the_cluster_was_unreachable(served: Served, tmp_path: Path) -> None:
    url, cluster = served
    terminal, other_end = os.openpty()
    heard = b""

    def says(text: str) -> bool:
        nonlocal heard
        os.set_blocking(terminal, False)
        with contextlib.suppress(BlockingIOError):
            heard += os.read(terminal, TAIL)
        return re.search(text, heard.decode()) is not None

    with (tmp_path / "out").open("wb") as out:
        command = [*COMMAND, "sub", "n02 > 40", "--client-id", "lab", "--url", url]
        process = subprocess.Popen(command, stdout=out, stderr=other_end, stdin=subprocess.DEVNULL)
    os.close(other_end)
    try:
        wait_for(lambda: says("subscribed"), lambda: heard.decode())
        readings = b'{"no2": 45.0}\n' * 410
        subprocess.run([*COMMAND, "pub", "--url", url], input=readings, check=True, timeout=100)
        told = r"nothing yet: of [\d,]+ readings none has n02\. Did you mean no2\?"
        wait_for(lambda: says(told), lambda: heard.decode())
        cluster.send_signal(signal.SIGUSR1)
        wait_for(lambda: says(r"lab: connection lost: .*\n(.*\n)*lab: connected again after"), lambda: heard.decode())
        process.send_signal(signal.SIGINT)
        assert process.wait(100) == 0
        assert (tmp_path / "out").read_bytes() == b""
        assert heard.decode().count("connection lost") == heard.decode().count("nothing yet") == 1
    finally:
        end(process)
        os.close(terminal)
