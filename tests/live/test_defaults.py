"""A broker that is set up by the tutorial and the first five guides loses, leaks and misses nothing.

After following the pages, the test changes no setting. It adds two customers with the example role of the users file,
and then meets one ordinary situation after another. The data directory is on a small disk throughout.
"""

import asyncio
import contextlib
import json
import random
import ssl
import struct

import pytest

from cluster.client import connect
from cluster.mqtt.packets import PubackPacket, PublishPacket, TopicRequest
from tests.live.first_guides import GUIDES, TUTORIAL, follow
from tests.live.manual_support import Reader
from tests.support.disks import tmpfs
from tests.support.mqtt.device import Device
from tests.support.outside import needs_programs
from tests.support.waiting import deadline, take

DISK_MB = 512
WEEKEND_S = 3 * 86_400
USERS = """
sed -i 's/# customer:/customer:/' users.yaml
kittiwake user add ana --role customer > ana.secret
kittiwake user set ana customer=acme
kittiwake user add gus --role customer > gus.secret
kittiwake user set gus customer=globex
kittiwake user add hub --role publisher > hub.secret
kittiwake condition define thaw 'temp is number then when temp > 8 per customer, truck'
"""
CLOCK = """
import mmap, struct, time

with open({path!r}, "rb") as file:
    ahead = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
real_ns = time.monotonic_ns
time.monotonic_ns = lambda: real_ns() + struct.unpack_from("q", ahead)[0]
"""
"""Lets the test advance the clock of the brokers' state machines. Every Python process of the reader imports it."""


class Site:
    """Logs in to the reader's broker, with the defaults of each client."""

    def __init__(self, reader):
        self.reader = reader

    def _secret(self, user):
        return (self.reader.folder / f"{user}.secret").read_text().strip()

    def sdk(self, user, **options):
        url = self.reader.with_ports("kittiwakes://127.0.0.1:7400")
        return connect(url, user=user, password=self._secret(user), ca=self.reader.folder / "ca.pem", **options)

    async def mqtt(self, user, client_id, *topics, is_persistent=False):
        tls = ssl.create_default_context(cafile=self.reader.folder / "ca.pem")
        login = {"username": user, "password": self._secret(user).encode(), "clean_start": not is_persistent}
        device = await Device(4).connect(int(self.reader.ports["8883"]), client_id, tls, **login)
        if topics:
            await device.subscribe(*(TopicRequest(topic, 1) for topic in topics))
        return device

    async def run(self, commands, elsewhere=None):
        return await asyncio.to_thread(self.reader.run, commands, elsewhere)

    async def status(self):
        return json.loads("".join(await self.run("kittiwake status --json || true")))

    def advance_clock(self, seconds):
        with (self.reader.folder / "clock").open("r+b") as file:
            file.write(struct.pack("q", seconds * 10**9))


async def publish(device, topic, payload):
    device.send(PublishPacket(topic, payload, qos=1, packet_id=1))
    await device.get(PubackPacket)


async def receive(device):
    packet = await device.get(PublishPacket)
    device.send(PubackPacket(packet.packet_id))
    return packet.payload


async def batches(site):
    """A hub reports two customers' trucks in one message."""
    messages = [
        b'[{"customer": "globex", "truck": "T2", "temp": 19}, {"customer": "acme", "truck": "T3", "temp": 4}]',
        b"cold,customer=acme,truck=T4 temp=21\ncold,customer=globex,truck=T5 temp=3",
        b'{"customer": "acme", "truck": "last", "temp": 30}',
        b'{"customer": "globex", "truck": "last", "temp": 30}',
    ]

    async def trucks_of(stream):
        trucks = []
        async with deadline():
            while "last" not in trucks:
                trucks.append((await anext(stream)).attributes["truck"])
        return trucks[:-1]

    async with site.sdk("ana") as ana, site.sdk("gus") as gus, site.sdk("boss") as boss:
        filters = "exists temp", "condition == 'thaw'"
        streams = [await client.subscribe(one) for client in (ana, gus) for one in filters]
        of_ana, of_boss = await site.mqtt("ana", "app", "hub/#"), await site.mqtt("boss", "app", "hub/#")
        hub = await site.mqtt("hub", "hub")
        for message in messages:
            await publish(hub, "hub/trucks", message)

        assert [await trucks_of(one) for one in streams] == [["T3", "T4"], ["T4"], ["T2", "T5"], ["T2"]]
        assert [json.loads(await receive(of_ana))["truck"] for _ in range(3)] == ["T3", "T4", "last"]
        assert [await receive(of_boss) for _ in messages] == messages
        stored = await boss.subscribe("topic == 'hub/trucks'", since="1h")
        assert await trucks_of(stored) == ["T2", "T3", "T4", "T5"]


async def binary_payloads(site):
    """A subscriber that was away gets the bytes of each picture, also those that it reads from the stored output."""
    rng = random.Random(0)
    pictures = [rng.randbytes(100_000) for _ in range(500)]
    topic = "where/* since now/cam/#"
    (await site.mqtt("boss", "archive", topic, is_persistent=True)).drop()
    hub = await site.mqtt("hub", "hub")
    for picture in pictures:
        await publish(hub, "cam/yard", picture)

    archive = await site.mqtt("boss", "archive", is_persistent=True)
    assert sum([await receive(archive) == picture for picture in pictures]) == len(pictures)
    await site.mqtt("boss", "archive")  # a clean start deletes the session


async def slow_reader(site):
    """One customer's slowness costs the other nothing, and the slow one learns what it has lost."""
    readings = [{"customer": "acme" if n % 10 else "globex", "n": n} for n in range(40_000)]
    of_acme, of_globex = ([one["n"] for one in readings if one["customer"] == name] for name in ("acme", "globex"))
    async with site.sdk("ana") as ana, site.sdk("gus") as gus, site.sdk("hub") as hub:
        slow, prompt = await ana.subscribe("exists n"), await gus.subscribe("exists n")
        publishing = asyncio.create_task(hub.publish_many(readings))
        reading = asyncio.create_task(take(prompt, len(of_globex)))
        seen = []
        while not (publishing.done() and reading.done()):
            seen.append((await anext(slow)).attributes["n"])
            await asyncio.sleep(0.1)
        assert [one.attributes["n"] for one in reading.result()] == of_globex
        assert await publishing == len(readings)

        async with deadline():
            while seen[-1] != of_acme[-1]:
                seen.append((await anext(slow)).attributes["n"])
        assert seen == sorted(set(seen) & set(of_acme))
        assert len(seen) + sum(ana.dropped.values()) == len(of_acme)


async def unwatched_gateway(site):
    """The cluster stores what a gateway has accepted while nobody subscribed."""
    command = """mosquitto_pub -p 1883 -u kitchen -P "$(cat kitchen.secret)" -q 1 -t kitchen/air -m '{"h": %d}'\n"""
    await site.run("".join(command % number for number in range(3)), site.reader.folder / "house")
    async with site.sdk("boss") as boss:
        stored = await boss.subscribe("exists h", since="1h")
        assert [one.attributes["h"] for one in await take(stored, 3)] == [0, 1, 2]


async def weekend(site):
    """A program leaves its loop on Friday, and finds the rest of its queue on Monday."""

    async def publish_jobs(numbers):
        async with site.sdk("hub") as hub:
            await hub.publish_many({"customer": "globex", "job": number} for number in numbers)

    async def process_ids():
        return [one["pid"] for one in (await site.status())["members"]]

    seen = []
    async with site.sdk("gus", client_id="gus/office", durable=True) as gus, gus.subscribe("exists job") as jobs:
        await publish_jobs(range(100))
        async for job in jobs:
            seen.append(job.attributes["job"])
            if len(seen) == 10:
                await job.ack()
                break

    # A session that asks for an hour shows that the broker has noticed the time, which a restart would reset.
    async with site.sdk("gus", client_id="gus/brief", durable=True, expires=3600):
        before = await process_ids()
    site.advance_clock(WEEKEND_S)
    async with deadline():
        while "gus/brief" in "".join(await site.run("kittiwake clients")):
            await asyncio.sleep(1)
    assert await process_ids() == before

    await publish_jobs(range(100, 110))
    async with site.sdk("gus", client_id="gus/office", durable=True) as gus, gus.subscribe("exists job") as jobs:
        assert gus.resumed
        seen += [one.attributes["job"] for one in await take(jobs, 100)]
    assert seen == list(range(110))


async def small_disk(site):
    """Twice as much is published as the disk holds, and a persistent subscriber still gets every alarm."""
    rng = random.Random(1)
    pager, hub = await site.mqtt("boss", "pager", "fire/#", is_persistent=True), await site.mqtt("hub", "hub")
    for number in range(4 * DISK_MB):
        await publish(hub, "cam/gate", rng.randbytes(500_000))
        if number % 16 == 0:
            await publish(hub, "fire/hall", b"%d" % number)
            assert await receive(pager) == b"%d" % number

    async with site.sdk("boss") as boss:
        newest = await boss.subscribe("topic == 'fire/hall'", since="1h", partial=True, before="now")
        assert [one.attributes["value"] async for one in newest][-1] == 4 * DISK_MB - 16
    status = await site.status()
    assert "disk" in json.dumps(status["health"] + status["warnings"])


@pytest.fixture
def reader(tmp_path, store_url, monkeypatch):
    needs_programs("mosquitto_pub", "curl", "psql")
    (tmp_path / "clock").write_bytes(bytes(8))
    (tmp_path / "sitecustomize.py").write_text(CLOCK.format(path=str(tmp_path / "clock")))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (disk := tmp_path / "data").mkdir()
    with tmpfs(disk, DISK_MB), contextlib.closing(Reader(tmp_path, store_url)) as reader:
        disk.chmod(0o700)
        yield reader
        reader.stop_broker()


@pytest.mark.slow
def test_the_broker_of_the_first_guides_loses_leaks_and_misses_nothing(reader):
    follow(reader, TUTORIAL, *GUIDES)
    reader.run(USERS)

    async def meet(situation):
        try:
            await situation(Site(reader))
        finally:
            await Device.close_all()

    for situation in (batches, binary_payloads, slow_reader, unwatched_gateway, weekend, small_disk):
        asyncio.run(meet(situation))
