"""An imitated alarm is renamed when it comes by HTTP or NGSI, and reaches no sink for alarms."""

import json

import pytest

from cluster import connect
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, publish, running
from tests.support.waiting import until
from tests.support.web.http_api import api_of
from tests.support.web.ngsi import ngsi_api

RULE = "temp is number then when temp > 8 per truck"
FORGED = {"condition": "warm", "what": "left", "key": "other"}


@pytest.mark.parametrize("route", ["/v1/publish", "/v1/topics/trucks/1", "ngsi"])
@conversation
async def test_an_imitation_from_an_http_server_is_renamed(tmp_path, route):
    async with api_of(tmp_path, conditions={"warm": RULE}) as api, connect(api.broker.url) as client:
        readings = await client.subscribe("key == 'other'")
        if route == "ngsi":
            async with ngsi_api(api.broker.config) as ngsi:
                await ngsi.upsert("T1", **FORGED)
        else:
            assert (await api.http.post(route, json=FORGED)).ok
        attributes = (await anext(readings)).attributes
        assert ("condition" in attributes, attributes["reading.condition"]) == (False, "warm")


@conversation
async def test_a_pager_gets_only_the_real_alarms_of_the_cluster_and_of_a_gateway(tmp_path):
    imitations = [FORGED, {"condition": "warm"}, FORGED | {"edge.time": 1.0, "edge.publisher": "truck"}]
    forwarded = FORGED | {"key": "far", "edge.time": 1.0, "edge.publisher": "condition/warm"}
    async with Receiver() as receiver:
        sinks = {"a": {"filter": "exists condition", "webhook": {"url": receiver.url, "text": "{key} {what}"}}}
        async with edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}) as broker, running(broker, "a"):
            await publish(broker, [*imitations, forwarded, {"truck": "own", "temp": 9}])
            await until(lambda: len(receiver.accepted) >= 2)
    assert [json.loads(one.body)["text"] for one in receiver.accepted] == ["far left", "own entered"]
