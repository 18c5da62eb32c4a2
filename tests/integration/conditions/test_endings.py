"""The active alarms of a condition end with a result when the condition changes."""

import json

import pytest

from cluster import connect
from cluster.testing import LocalCluster
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.rules.conditions import HIGH, rest, take, valid
from tests.support.sinks import Receiver, running
from tests.support.waiting import until


@conversation
async def test_each_active_alarm_ends_once_and_before_the_new_results():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        results = await client.subscribe("condition == 'c'")
        await client.publish_many([{"station": n, "x": 9} for n in range(100)] + [{"station": 0, "x": 1}])
        await take(results, 101)
        await client.define("c", HIGH + " lifetime 1h", replace=True)
        await client.publish({"station": 1, "x": 7})
        found = [(one.what, one.per) for one in await take(results, 101)]
        assert found == [*(("left", n) for n in range(1, 100)), ("restarted", None), ("entered", 1)]
        await client.undefine("c")
        (last,) = await rest(results)
        assert (last.what, last.attributes["condition_note"]) == ("left", "the condition was removed")
        assert await valid(client, "c") == []


@pytest.mark.full
@conversation
async def test_a_chat_gets_only_the_end_of_the_alarm_that_is_over_after_a_restart_with_a_new_threshold(tmp_path):
    def broker(limit):
        sink = {"url": chat.url, "format": "slack", "text": "{key} {what}: {x} °C"}
        return edge_broker(
            tmp_path,
            conditions={"warm": f"x is number then when x > {limit} silent 1s per truck"},
            sinks={"chat": {"filter": "condition == 'warm'", "webhook": sink}},
            folding={"grace_ms": 100},
        )

    async with Receiver() as chat:
        async with broker(8) as first, running(first, "chat") as sink, connect(first.url) as client:
            await client.publish({"truck": "T1", "x": 9.5})
            await until(lambda: sink.progress.delivered == 2)
        async with broker(10) as second, running(second, "chat"):
            await until(lambda: b"left" in chat.accepted[-1].body)
    assert list(dict.fromkeys(json.loads(one.body)["text"] for one in chat.accepted)) == [
        "T1 entered: 9.5 °C",
        "T1 silent: 9.5 °C",
        "T1 left: 9.5 °C (the condition was changed)",
    ]
