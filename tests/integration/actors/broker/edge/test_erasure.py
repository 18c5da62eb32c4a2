"""A broker applies the erasures from the time when it was stopped before its rules continue."""

import asyncio
import math

import pytest
import yaml

from actors.broker.clients.erasures import copy_undelivered, deliver_erasures
from actors.broker.edge.broker import single_process_broker
from actors.broker.storage.pending_erasures import (
    import_pending_erasures,
    read_pending_erasures,
    write_pending_erasures,
)
from cluster import connect
from cluster.config import load_config
from cluster.coordinator.retirements import Retirements
from cluster.messages.erasures import ErasureRequest
from cluster.output.disk import LocalDisk
from cluster.output.erasures import mark_delivered, store_erasure, undelivered
from tests.support.brokers.edge import edge_config
from tests.support.clients.cli import kittiwake
from tests.support.conversation import conversation
from tests.support.rules.conditions import rest


def configure(folder, grace_ms):
    settings = {
        "data_directory": str(folder / "data"),
        "client_port": {"port": 0},
        "mqtt": {"port": 0},
        "metrics": {"enabled": False},
        "output": {"path": "out"},
        "folding": {"grace_ms": grace_ms},
        "conditions": {"used": {"filter": "exists x then show sum(x) as total every 1s per station"}},
    }
    (folder / "site.yaml").write_text(yaml.safe_dump(settings))
    return load_config(folder / "site.yaml")


async def erase_while_stopped(folder):
    config = configure(folder, grace_ms=60_000)  # no period closes in this run
    async with single_process_broker(config) as broker, connect(broker.url) as client:
        for station in ("erased", "kept"):
            await client.publish({"station": station, "x": 7}, ack="stored", valid_for=math.inf)
    done = await asyncio.to_thread(kittiwake, "pipeline", "erase", "erased", "--config", str(folder / "site.yaml"))
    assert done.exit_code == 0, done.output
    return config


async def until_retained_is_erased(client):
    while await retained_stations(client) != ["kept"]:
        await asyncio.sleep(0.05)


async def retained_stations(client):
    async with await client.subscribe("exists x", initial="valid") as stream:
        return sorted(one.attributes["station"] for one in await stream.caught_up())


@conversation
async def test_an_overdue_period_reports_nothing_of_an_erased_device_without_the_output(tmp_path, monkeypatch):
    config = await erase_while_stopped(tmp_path)
    (request,) = config.output_folder.glob("_kittiwake/erasure-*")
    request.write_bytes(b"damaged")
    await asyncio.sleep(1.1)  # the period ends

    monkeypatch.setattr(Retirements, "advance", lambda *_: [])  # the rules must not depend on a prompt coordinator
    async with single_process_broker(configure(tmp_path, grace_ms=50)) as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'used' and exists total", initial="valid")
        assert {one.attributes["station"] for one in (await anext(results), *await rest(results))} == {"kept"}
        monkeypatch.undo()
        await until_retained_is_erased(client)


@conversation
async def test_neither_a_restart_nor_a_late_delivery_deletes_the_devices_later_state(tmp_path):
    config = await erase_while_stopped(tmp_path)
    async with single_process_broker(config) as broker, connect(broker.url) as client:
        await until_retained_is_erased(client)
        await asyncio.sleep(0.2)  # the coordinator receives the confirmation
        await client.publish({"station": "erased", "x": 1}, ack="stored")
    async with single_process_broker(config) as broker:
        await deliver_erasures(config)
        assert await broker.admin.retire({"station": "erased"}) == 1
    assert undelivered(LocalDisk(config.output_folder)) == {}
    assert (config.directory / "erasures.json").read_text() == "{}"


@pytest.mark.parametrize("is_marked", [False, True])
@conversation
async def test_a_command_that_stops_after_its_delivery_costs_no_later_state(tmp_path, is_marked):
    config = configure(tmp_path, grace_ms=60_000)
    disk, request = LocalDisk(config.output_folder), ErasureRequest(("erased",), ("station",), 1)
    async with single_process_broker(config) as broker, connect(broker.url) as client:
        name = store_erasure(disk, request)
        copy_undelivered(config, disk)
        await broker.admin._erase(name, request)
        if is_marked:
            mark_delivered(disk, name)
        await client.publish({"station": "erased", "x": 1}, ack="stored")
    async with single_process_broker(config) as broker:
        await deliver_erasures(config)
        assert await broker.admin.retire({"station": "erased"}) == 1
    assert undelivered(disk) == read_pending_erasures(config) == {}


def test_the_requests_move_to_the_store_and_a_damaged_copy_stops_no_start(tmp_path, store_url, caplog):
    local, shared = edge_config(tmp_path), edge_config(tmp_path, store={"url": store_url})
    requests = {"erasure-1": ErasureRequest(("anna",), ("station",), 1)}
    assert read_pending_erasures(local) == read_pending_erasures(shared) == {}
    write_pending_erasures(local, requests)
    import_pending_erasures(tmp_path, shared)
    assert read_pending_erasures(shared) == requests
    write_pending_erasures(shared, {})
    (tmp_path / "erasures.json").write_bytes(b"damaged")
    assert read_pending_erasures(local) == read_pending_erasures(shared) == {}
    assert "erasures.json is unreadable" in caplog.text
