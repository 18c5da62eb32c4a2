"""The data source's `filter` option selects the same publications as a live subscription to a real broker."""

import asyncio

from cluster import connect
from tests.support.brokers.edge import edge_broker
from tests.support.output.source import read

FILTERS = (
    "temp is number",
    "true",
    "condition == 'warm'",
    "exists condition",
    "missing condition or temp > 10",
    "temp < 10 or condition == 'warm' and truck == 'b'",
)
READINGS = [{"truck": "a", "temp": 9}, {"truck": "b", "temp": 12}, {"truck": "c", "temp": 3, "condition": "new"}]


async def live(directory):
    """Return the (publisher, sequence) pairs that each filter's subscription has received."""
    conditions = {"warm": "temp is number then when temp > 8 per truck"}
    async with (
        asyncio.timeout(60),
        edge_broker(directory, conditions=conditions, output={"path": "output", "all": True}) as broker,
        connect(broker.url) as client,
    ):
        shared = await client.subscribe("temp is number then when temp > 11 per truck shared")
        alarms = await client.subscribe("condition == 'warm'")
        subscriptions = {text: await client.subscribe(f"({text}) or exists last") for text in FILTERS}
        await client.publish_many(READINGS)
        for subscription in (shared, alarms, alarms):
            await anext(subscription)
        await client.publish({"last": True}, ack="stored")
        received = {text: set() for text in FILTERS}
        for text, subscription in subscriptions.items():
            while "last" not in (one := await anext(subscription)).attributes:
                received[text].add((one.publisher, one.sequence))
        return received


def test_the_filter_selects_what_a_subscriber_receives(tmp_path):
    received = asyncio.run(live(tmp_path))
    assert [len(received[text]) for text in FILTERS] == [3, 3, 2, 3, 2, 3]
    publishers = {row["publisher"] for row in read(tmp_path / "output")}
    assert "condition/warm" in publishers
    assert any(name.startswith("condition/shared:") for name in publishers)
    for text in FILTERS:
        rows = read(tmp_path / "output", filter=f"({text}) and missing last", columns="publisher,sequence")
        assert {(row["publisher"], row["sequence"]) for row in rows} == received[text], text
