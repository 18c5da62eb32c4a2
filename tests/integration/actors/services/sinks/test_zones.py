"""A van that is in two zones has two alarms at every destination, although `per` names only the van."""

import json

import aiomqtt
import pytest

from bench.common.process import free_ports
from cluster.client.zones import in_zone
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, alertmanager, publish, query, running, until_alerts
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def zone(name, size):
    ring = [[24, 60], [24 + size, 60], [24 + size, 60 + size], [24, 60 + size], [24, 60]]
    properties = {"name": name, "size": size}
    return {"type": "Feature", "properties": properties, "geometry": {"type": "Polygon", "coordinates": [ring]}}


@conversation
async def test_leaving_one_of_two_zones_ends_only_its_alarm(tmp_path, store_url):
    port, selected = free_ports(1), {"filter": "condition == 'c'"}
    zones = in_zone("lat", "lon", {"type": "FeatureCollection", "features": [zone("depot", 1), zone("city", 3)]})
    columns = {"van": "text", "zone": "text", "what": "text", "key": "text"}
    async with Receiver() as chat:
        sinks = {
            "chat": selected | {"webhook": {"url": chat.url, "format": "slack", "text": "{key} {what} {zone.size}"}},
            "pager": selected | {"alertmanager": {"url": f"http://127.0.0.1:{port}", "resend_s": 0.1}},
            "table": selected | {"postgres": {"url": store_url, "table": "visits", "columns": columns}},
        }
        async with (
            edge_broker(tmp_path, sinks=sinks) as broker,
            alertmanager(tmp_path, port),
            running(broker, "chat"),
            running(broker, "pager"),
            running(broker, "table") as table,
        ):
            await broker.admin.define("c", f"exists van then when {zones} per van")
            await publish(broker, [{"van": "V1", "lat": 60.5, "lon": 24.5, "topic": "vans/V1"}])
            await until_alerts(port, lambda labels: {one["key"] for one in labels} == {"V1, depot", "V1, city"})
            async with aiomqtt.Client("127.0.0.1", broker.mqtt_port) as late:
                await late.subscribe("where/condition == 'c'/vans/+")
                retained = [json.loads((await anext(late.messages)).payload) for _ in range(2)]
            assert {(one["key_1"], one["key_2"]) for one in retained} == {("V1", "depot"), ("V1", "city")}

            await publish(broker, [{"van": "V1", "lat": 62, "lon": 26, "topic": "vans/V1"}])
            await until_alerts(port, lambda labels: [one["key"] for one in labels] == ["V1, city"])
            await until(lambda: len(chat.accepted) == table.progress.delivered == 3)
    texts = sorted(json.loads(one.body)["text"] for one in chat.accepted)
    assert texts == ["V1, city entered 3", "V1, depot entered 1", "V1, depot left 1"]
    assert query(store_url, "SELECT van, zone, what, key FROM visits ORDER BY zone, what") == [
        ("V1", "city", "entered", "V1, city"),
        ("V1", "depot", "entered", "V1, depot"),
        ("V1", "depot", "left", "V1, depot"),
    ]
