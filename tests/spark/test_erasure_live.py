"""After `kittiwake pipeline erase`, no reader of a running broker returns the devices' readings."""

import asyncio
import contextlib
import json
import math
import re
import subprocess

import aiohttp
import pytest
import yaml

from actors.services.web.console.key import new_key
from bench.common.brokers import KITTIWAKE
from bench.common.servers import unused_port
from cluster.client import connect
from cluster.config import load_config
from cluster.output.disk import LocalDisk
from cluster.output.reader import open_log
from cluster.spark import follow, read
from cluster.spark.pipeline.rounds import Pipeline
from tests.spark.support import logged
from tests.support.clients.cli import kittiwake
from tests.support.output.erasing import stored_text
from tests.support.output.pipeline_oracle import rows_of
from tests.support.waiting import deadline

pytestmark = [pytest.mark.slow, pytest.mark.live]

VALUES = {"anna": 711.5, "bo": 722.5, "carl": 733.5, "dora": 744.5}
"""Each station's only value, by which any trace of its readings is recognised."""


def shown_in(answer):
    return {
        station for station, value in VALUES.items() if re.search(rf"(?<![\d.]){re.escape(str(value))}", str(answer))
    }


class Readers:
    """Every way to read a broker's readings. Each method returns something that is searched as text."""

    def __init__(self, spark, path, url, http):
        self.spark, self.path, self.url, self.http = spark, path, url, http
        self.config = load_config(path)
        self.output = str(self.config.output_folder)
        self.headers = {"Authorization": f"Bearer {new_key(self.config)}"}

    async def command(self, *words, stdin=None):
        done = await asyncio.to_thread(kittiwake, *words, stdin=stdin)
        assert done.exit_code == 0, done.output
        return done.stdout

    async def get(self, route, **parameters):
        return await (await self.http.get(route, params=parameters)).text()

    async def console(self, request, **body):
        return await (await self.http.post(f"/cluster/{request}", json=body, headers=self.headers)).text()

    async def since(self, filter="exists no2"):
        async with connect(self.url) as client, await client.subscribe(filter, since="1h", before="now") as stream:
            return [one.attributes async for one in stream]

    async def retained(self):
        async with connect(self.url) as client, await client.subscribe("exists no2", initial="valid") as stream:
            return [one.attributes for one in await stream.caught_up()]

    async def each(self, ask):
        return [await ask(station) for station in VALUES]

    @contextlib.asynccontextmanager
    async def open_map(self):
        async with self.http.ws_connect("/live") as websocket:
            await websocket.send_json({"ask": 1, "quantity": "no2"})
            while "all" not in (frame := await websocket.receive_json()):
                pass
            yield frame

    async def live_map(self):
        async with self.open_map() as frame:
            return frame

    def of_broker(self):
        return {
            "since": self.since,
            "results since": lambda: self.since("exists condition"),
            "sub": lambda: self.command("sub", "exists no2", "--since", "1h", "--before", "now", "--url", self.url),
            "retained": self.retained,
            "latest": lambda: self.get("/v1/latest", filter="exists no2"),
            "latest since": lambda: self.get("/v1/latest", filter="exists no2", since="1h", per="station"),
            "latest results": lambda: self.get("/v1/latest", filter="exists condition"),
            "tail": lambda: self.command("output", "tail", "-n", "99", self.output),
            "open_log": lambda: asyncio.to_thread(logged, self.config),
        }

    def of_pages(self):
        return {
            "devices": lambda: self.console("devices"),
            "device": lambda: self.each(lambda one: self.console("device", device=one)),
            "chart": lambda: self.each(lambda one: self.console("device-chart", device=one, names=["no2"])),
            "alarms": lambda: self.console("alarms"),
            "past alarms": lambda: self.console("alarm-history"),
            "map": self.live_map,
            "map's alarms": lambda: self.get("/conditions"),
            "history": lambda: self.each(lambda one: self.get("/history", station=one, quantity="no2")),
        }

    def of_spark(self):
        stream = follow(self.spark, self.output).writeStream.format("memory").queryName("erasure")
        stream.trigger(availableNow=True).start().awaitTermination()
        return {
            "source": read(self.spark, self.output, columns=["numbers"]).collect(),
            "native": read(self.spark, self.output, columns=["numbers"], native=True).collect(),
            "stream": self.spark.table("erasure").collect(),
            **{name: rows_of(self.config.pipeline.to, name) for name in ("readings", "readings_1h")},
        }


async def all_show(readers, stations):
    seen = {}
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while len(seen) < len(readers) or any(one != stations for one in seen.values()):
                seen |= {name: shown_in(await ask()) for name, ask in readers.items() if seen.get(name) != stations}
                await asyncio.sleep(0.2)
    assert seen == dict.fromkeys(readers, stations)


@contextlib.asynccontextmanager
async def running(spark, path):
    web = f"http://127.0.0.1:{load_config(path).web.port}"
    with subprocess.Popen([*KITTIWAKE, "up", "--config", path], stdout=subprocess.PIPE, text=True) as process:
        try:
            url = (await asyncio.to_thread(process.stdout.readline)).strip()
            async with aiohttp.ClientSession(web) as http:
                yield Readers(spark, path, url, http)
        finally:
            process.terminate()


def test_no_reader_returns_erased_devices(spark, tmp_path):
    asyncio.run(publish_erase_and_read(spark, tmp_path))


async def publish_erase_and_read(spark, tmp_path):
    settings = {
        "data_directory": "data",
        "client_port": {"port": 0},
        "mqtt": {"enabled": False},
        "metrics": {"port": 0},
        "output": {"path": "output", "all": True, "segment_age_s": 0.2, "grace_s": 5},
        "web": {"port": unused_port(), "api": True},
        "conditions": {"high": "exists no2 then when no2 > 700 per station"},
        "pipeline": {"to": "lake", "supervised": False, "tables": {"readings": {"every": ["1h"]}}},
    }
    (tmp_path / "city.yaml").write_text(yaml.safe_dump(settings))
    path, everyone, disk = str(tmp_path / "city.yaml"), set(VALUES), LocalDisk(tmp_path / "data/output")
    async with running(spark, path) as readers:
        async with connect(readers.url) as client, deadline():
            count = 0  # of each station's readings
            while shown_in(await readers.console("alarm-history")) != everyone:  # its recording starts a little later
                for station, value in VALUES.items():
                    for no2 in (value, 1, value):  # a past alarm and an active one
                        reading = {"station": station, "no2": no2, "lat": 40.4, "lon": -3.7}
                        await client.publish(reading, valid_for=math.inf, key=station)
                count += 3
                await asyncio.sleep(2)
        await all_show(readers.of_broker() | readers.of_pages(), everyone)
        assert not Pipeline(spark, open_log(readers.output), readers.config.pipeline).run_round()[0].error
        assert all(shown_in(one) == everyone for one in readers.of_spark().values())

        async with readers.open_map():  # an open map keeps its readings in memory
            printed = await readers.command("pipeline", "erase", "anna", "--from", "-", "--config", path, stdin="bo\n")
            assert f"table readings: erased {2 * count} rows\n" in printed
            kept, at_once = {"carl", "dora"}, readers.of_broker()
            assert {name: shown_in(await ask()) for name, ask in at_once.items()} == dict.fromkeys(at_once, kept)
            await all_show(readers.of_pages(), kept)
        assert [one["name"] for one in json.loads(await readers.console("devices"))["devices"]] == ["carl", "dora"]
        await all_show({"files": lambda: asyncio.to_thread(stored_text, disk)}, kept)
        assert all(shown_in(one) == kept for one in readers.of_spark().values())
        assert "0 problems" in await readers.command("output", "verify", readers.output)

    await readers.command("pipeline", "erase", "carl", "--config", path)
    assert shown_in(stored_text(disk)) == {"dora"}
    async with running(spark, path) as readers:
        await all_show(readers.of_broker() | readers.of_pages(), {"dora"})
