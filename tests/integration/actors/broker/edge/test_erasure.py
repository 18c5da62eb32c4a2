"""A broker applies the erasures from the time when it was stopped before its rules continue."""

import asyncio
import time

from actors.broker.clients.erasures import awaited_erasures, resume_erasures
from actors.broker.edge.broker import single_process_broker
from cluster import connect
from cluster.output.disk import LocalDisk
from tests.support.brokers.edge import edge_config
from tests.support.conversation import conversation
from tests.support.output.erasing import erase
from tests.support.rules.conditions import rest


@conversation
async def test_an_overdue_period_reports_nothing_of_a_device_that_was_erased_meanwhile(tmp_path):
    conditions = {"used": {"filter": "exists x then show sum(x) as total every 1s per station"}}
    settings = {"output": {"path": "out"}, "conditions": conditions}
    config = edge_config(tmp_path, folding={"grace_ms": 60_000}, **settings)  # no period closes in the first run
    async with single_process_broker(config) as broker, connect(broker.url) as client:
        for station in ("erased", "kept"):
            await client.publish({"station": station, "x": 7}, ack="stored")
    erase(LocalDisk(config.output_folder), "erased", until_us=time.time_ns() // 1000)

    config = edge_config(tmp_path, folding={"grace_ms": 50}, **settings)
    started = single_process_broker(config, awaited=await awaited_erasures(config))
    async with started as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'used' and exists total", initial="valid")
        await asyncio.sleep(1.5)  # a late delivery
        assert [one.text for one in broker.coordinator.faults()] == ["publishers wait until erased devices are deleted"]
        await resume_erasures(config)
        assert {one.attributes["station"] for one in (await anext(results), *await rest(results))} == {"kept"}
    assert await awaited_erasures(config) == []
