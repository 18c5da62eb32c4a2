"""Small helpers that the tests in this folder share."""

import asyncio
import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from actors.launch import Broker
from cluster.config import Transitions
from cluster.errors import KittiwakeError
from tests.live.prometheus_server import SCRAPE_S
from tests.support.metrics.boards import panels, prometheus_boards
from tests.support.metrics.prometheus import Series
from tests.support.metrics.rules import rules
from tests.support.processes import Up, lives
from tests.support.waiting import WAIT_LIMIT_S, wait_for


def control_service(up: Up) -> int:
    """Return the pid of the control service that `up` has started."""
    (found,) = (pid for pid in filter(lives, up.family) if b"gcs_server" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return found


class Machine:
    """Runs commands with a configuration and a data directory of its own."""

    def __init__(self, folder, settings):
        folder.mkdir()
        self.config = folder / "city.yaml"
        self.config.write_text(json.dumps(settings))
        self._folder = folder

    def start(self, *words, **variables):
        return subprocess.Popen(
            [sys.executable, "-m", "actors.cli", *words],
            env=os.environ | {"KITTIWAKE_CONFIG": str(self.config)} | variables,
            cwd=self._folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *words, **variables):
        return finished(self.start(*words, **variables))

    def status(self):
        return json.loads(self.start("status", "--json").communicate()[0] or "{}")


def finished(process):
    out, err = process.communicate()
    print(process.args[3:], out, err)
    assert process.returncode == 0, err
    return out, err


def settings_for(cluster, store_url):
    return {
        "name": "city",
        "data_directory": "data",
        "store": {"url": store_url},
        "ray": {"address": cluster.address, "lane_host": "127.0.0.1"},
        "client_port": {"port": 0},
        "mqtt": {"enabled": False},
        "metrics": {"port": 0},
        "web": {"port": 0},
        "timing": {"role_lost_ms": 30_000},
    }


def boards() -> Iterator[tuple[str, str]]:
    """Yield (where, expression) for each query of a panel and each annotation."""
    for path in prometheus_boards():
        board = json.loads(path.read_text(encoding="utf-8"))
        for panel in panels(board):
            for target in panel["targets"]:
                yield f"{path.stem}: {panel['title']} {target['refId']}", target["expr"]
        for one in board["annotations"].get("list", []):
            yield f"{path.stem}: {one['name']}", one["expr"]


EXPRESSIONS = [*boards(), *((rule["record"], rule["expr"]) for rule in rules("recording.yml"))]


def has_data(series: list[Series]) -> bool:
    """Return whether any series has a value other than NaN."""
    return any(not math.isnan(value) for one in series for value in one.values)


async def until[T](condition: Callable[[], T], what: str) -> T:
    """Poll Prometheus until `condition` returns a true value, and return it; fail with `what` after WAIT_LIMIT_S."""
    deadline = time.monotonic() + WAIT_LIMIT_S
    while True:
        answer = await asyncio.to_thread(condition)
        if answer:
            return answer
        assert time.monotonic() < deadline, what
        await asyncio.sleep(SCRAPE_S / 2)


WAVES = Transitions(wave_bytes=40)  # even a few filters move in several waves


async def scale(broker: Broker, **target: Any) -> dict[str, Any]:
    """Scale, assert that the operation succeeded with the fewest possible moves, and return it."""
    operation = await broker.admin.scale(**target, timeout_s=WAIT_LIMIT_S)
    assert operation["state"] == "done", operation["reason"]
    assert operation["groups_moved"] == operation["groups_minimum"]
    return operation


async def slots(broker: Broker, layer: str) -> list[int]:
    """Return a layer's slots once all departing slices have left."""
    async with asyncio.timeout(WAIT_LIMIT_S):
        while True:
            members = (await broker.admin.status())["members"]
            if all(row["state"] == "serving" for row in members):
                return [row["slot"] for row in members if row["layer"] == layer]
            await asyncio.sleep(0.02)


Document = dict[str, Any]


async def seen(broker: Broker, holds: Callable[[Document], bool]) -> Document:
    """Wait until the cluster is serving and its status satisfies `holds`; return the status."""
    async with asyncio.timeout(WAIT_LIMIT_S):
        while True:
            try:
                status = await broker.status()
            except KittiwakeError:
                status = {"state": "away"}
            if status["state"] == "serving" and holds(status):
                return status
            await asyncio.sleep(0.02)


def stands_by(status: Document) -> bool:
    return "standby_pid" in status["coordinator"]


def follows(former: Document) -> Callable[[Document], bool]:
    """Return a predicate that is true once the coordinator has a newer incarnation than in `former`."""
    return lambda status: bool(status["coordinator"]["incarnation"] > former["coordinator"]["incarnation"])


def pids(status: Document) -> list[int]:
    return [row["pid"] for row in status["members"]]


class Terminal:
    """Runs one block of shell commands in the background."""

    def __init__(self, commands, folder, environment, name):
        self._out, self._err = folder / f"{name}.out", folder / f"{name}.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self.process = subprocess.Popen(
                ["bash", "-ec", commands], cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err
            )

    def wait_until_it_prints(self, text):
        wait_for(lambda: text in self._err.read_text() or self.process.poll() is not None, self._err.read_text)
        assert text in self._err.read_text()

    def messages(self):
        return self._err.read_text()

    def output_so_far(self):
        return self._out.read_text("utf-8-sig")

    def output(self, status=0):
        assert self.process.wait(WAIT_LIMIT_S) == status, self.messages() + self.output_so_far()
        return self.output_so_far().splitlines()
