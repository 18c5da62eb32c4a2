"""Fills a data directory, damages a copy of it, and checks what a broker serves from that copy."""

import asyncio
import contextlib
import json
import shutil
import socket

from actors.broker.storage.ngsi_key import ngsi_key
from actors.broker.storage.session_store import read_dead_letters
from actors.broker.storage.store import AutoscalerFile
from cluster import connect
from cluster.errors import KittiwakeError
from cluster.mqtt.packets import PubackPacket, PublishPacket, TopicRequest
from cluster.output.disk import LocalDisk
from cluster.output.extent import read_extent
from cluster.output.pairing import name_log
from tests.support.brokers.edge_commands import edge, status_when, write
from tests.support.mqtt.device import Device
from tests.support.waiting import deadline, take, until

SMALL = ["autoscaler.json", "ngsi.key", "privacy.salt"]
VALUES = [f"value-{n}" for n in range(1000, 1020)]


def flip(content, _):
    """Flip a bit in each copy of one reading, or else in the middle of what is not zero."""
    if b"value-1012" in content:
        return content.replace(b"value-1012", b"value-1092")
    used = [at for at, byte in enumerate(content) if byte] or [0]
    at = used[len(used) // 2]
    return content and content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


DAMAGE = {
    "deleted": lambda *_: None,
    "emptied": lambda *_: b"",
    "halved": lambda content, _: content[: len(content) // 2],
    "flipped": flip,
    "older": lambda _, older: older.read_bytes() if older.exists() else None,
}


def configure(folder, upstream):
    return write(
        folder, upstream=upstream, down="exists on", outbox={"send": "all"}, output={"path": "out", "all": True}
    )


async def fill(folder, upstream):
    """Run a gateway twice while its upstream is away. A copy of its open files is what a kill would leave."""

    def copy(name):
        shutil.copytree(folder / "data", folder / name, ignore=shutil.ignore_patterns("*.sock"))

    path = configure(folder, upstream)
    for run, values in enumerate((VALUES[:10], VALUES[10:])):
        async with edge(path) as broker, connect(broker.url) as sensor:
            if not run:
                async with connect(broker.url, client_id="app", durable=True) as app:
                    await app.subscribe("exists v")
                device = await Device(4).connect(broker.mqtt_port, clean_start=False)
                await device.subscribe(TopicRequest("air", 1))
                await Device.close_all()
                await ngsi_key(broker.config)
            await broker.admin.define(f"alarm{run}", "exists never then silent 1h per id")
            async with connect(broker.url, client_id=f"picky{run}", durable=True, manual_ack=True) as picky:
                stream = await picky.subscribe(f"bad = {run}")
                await sensor.publish({"bad": run})
                await (await take(stream, 1))[0].reject("no")
                await until(lambda run=run: len(read_dead_letters(folder / "data")) > run)
            for number, value in enumerate(values):
                if number == 5 and run:
                    copy("older-killed")
                await sensor.publish({"topic": "air", "v": value}, valid_for=86400, key=value)
            AutoscalerFile(folder / "data").write_autoscaler(b"{%s}" % (b" " * run))
            await status_when(path, lambda one, run=run: one["up"]["waiting"] >= 11 * (run + 1))
            if run:
                out = LocalDisk(
                    folder / "data" / "out"
                )  # damage to rows that are not recorded yet passes for a torn tail
                await until(lambda out=out: read_extent(out, out, 0).next >= len(VALUES) + 2)
                copy("killed")
        copy("stopped" if run else "older-stopped")


def prepare(folder):
    with socket.socket() as away:
        away.bind(("127.0.0.1", 0))
        asyncio.run(fill(folder, f"kittiwake://127.0.0.1:{away.getsockname()[1]}"))
    return folder


def damaged_copy(prepared, data, ending, kind, damage):
    """Copy the directory, damage its files of one kind, and return the names by which the status may call them."""
    shutil.copytree(prepared / ending, data)
    if kind.endswith("id-*"):  # without its ID, a log is known by its place, and the copy has changed that too
        name_log(out := LocalDisk(data / "out"), out, 0)
    files = list(data.glob(kind))
    assert files, kind
    for file in files:
        content = DAMAGE[damage](file.read_bytes(), prepared / f"older-{ending}" / file.relative_to(data))
        file.unlink() if content is None else file.write_bytes(content)
    return ["manifest" if "manifest" in kind else file.name.removesuffix("-wal") for file in files]


async def values_until_end(stream):
    found = []
    async with deadline():
        while (value := (await anext(stream)).attributes["v"]) != "end":
            found.append(value)
    return found


async def served(broker):
    """Return the values that each kind of client gets, and check that a session's client learns of a gap."""
    found, url = {"since": [], "mqtt": []}, broker.endpoints[0]
    async with connect(url) as other, connect(url, client_id="app", durable=True) as app:
        retained = await (await other.subscribe("exists v", initial="valid")).caught_up()
        found["retained"] = sorted(one.attributes["v"] for one in retained)
        queue = await app.subscribe("exists v")
        port = next(one["mqtt_address"] for one in (await broker.admin.status())["members"] if one.get("mqtt_address"))
        device = await Device(4).connect(int(port.rpartition(":")[2]), clean_start=False)
        await device.subscribe(TopicRequest("end", 1))
        await other.publish({"topic": "end", "v": "end"})
        found["queued"] = await values_until_end(queue)
        while (message := await device.get(PublishPacket)).topic != "end":
            found["mqtt"].append(json.loads(message.payload)["v"])
            device.send(PubackPacket(message.packet_id))
        with contextlib.suppress(KittiwakeError):
            # An altered `boot-` file passes for a power failure. Without `partial`, its intact rows would be refused.
            found["since"] = await values_until_end(await other.subscribe("exists v since 24h partial"))
        assert found["queued"] == VALUES or not app.resumed or app.dropped["damaged"]
        assert found["mqtt"] == VALUES or not device.answer.session_present
    await Device.close_all()
    return found


async def check(broker, data, prepared, found, names):
    """Check one cell, and return the faults."""
    whole = prepared / "stopped"
    assert all(set(values) <= set(VALUES) for values in found.values()), found
    assert set(read_dead_letters(data)) <= set(read_dead_letters(whole))
    lost = [name for name, values in found.items() if values != VALUES]
    lost += ["conditions"] * (len(await broker.admin.conditions()) != 2)
    for name in (*SMALL, "dead-letters-0.jsonl"):
        lost += [name] * (not (data / name).exists() or (data / name).read_bytes() != (whole / name).read_bytes())
    print("lost:", lost)
    async with deadline():  # the matched output is checked in the background
        while True:
            faults = [one["text"] for one in (await broker.admin.status())["health"] if one["kind"] == "broker"]
            if not lost or any(name in text for name in names for text in faults):
                return faults
            await asyncio.sleep(0.05)
