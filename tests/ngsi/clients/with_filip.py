"""Sends readings with FiLiP, and checks its queries. `__main__.py` runs it in FiLiP's own environment."""

import json
import sys

from filip.clients.ngsi_v2 import ContextBrokerClient
from filip.models import FiwareHeader
from filip.models.ngsi_v2.context import ContextEntity, NamedContextAttribute, Query
from filip.models.ngsi_v2.subscriptions import Subscription

given = json.load(sys.stdin)
client = ContextBrokerClient(url=given["url"], fiware_header=FiwareHeader(service="filip", service_path="/air"))
latest = {f"Station:{one['station_id']}": one for one in given["readings"]}

for id, one in latest.items():
    location = {"type": "geo:point", "value": f"{one['lat']}, {one['lon']}"}  # FiLiP 0.8.1 rejects geo:json
    name = {"type": "TextUnrestricted", "value": one["station"]}
    client.post_entity(ContextEntity(id=id, type="Station", location=location, name=name))

condition = {"attrs": ["no2"], "expression": {"q": f"no2>{given['limit']}"}}
subscription = Subscription(
    subject={"entities": [{"idPattern": "^Station:", "type": "Station"}], "condition": condition},
    notification={"http": {"url": given["endpoint"]}, "attrs": ["no2"]},
)
subscription_id = client.post_subscription(subscription)
assert client.post_subscription(subscription) == subscription_id  # FiLiP recognises the one that exists

updates = [
    ContextEntity(id=f"Station:{one['station_id']}", type="Station", no2={"type": "Number", "value": one["no2"]})
    for one in given["readings"]
]
client.update(entities=updates, action_type="append")

assert {one.id: one.no2.value for one in client.get_entity_list()} == {id: one["no2"] for id, one in latest.items()}
high = client.get_entity_list(q=f"no2>{given['limit']}", response_format="keyValues")
assert {one.id for one in high} == {id for id, one in latest.items() if one["no2"] > given["limit"]}
id, one = next(iter(latest.items()))
near = client.get_entity_list(georel="near;maxDistance:100", geometry="point", coords=f"{one['lat']},{one['lon']}")
assert [entity.id for entity in near] == [id]
assert len(client.query(query=Query(entities=[{"idPattern": ".*", "type": "Station"}]))) == len(latest)
assert client.get_entity_types()[0]["count"] == len(latest)

client.update_or_append_entity_attributes(
    entity_id=id, attrs=[NamedContextAttribute(name="o3", type="Number", value=1)]
)
client.update_attribute_value(entity_id=id, attr_name="o3", value=2)
assert client.get_attribute_value(id, "o3") == 2
entity = client.get_entity(id)
entity.o3.value = 3
client.update_entity(entity)
assert client.get_attribute(id, "o3").value == 3
client.delete_entity_attribute(id, "o3")
client.delete_entity(id, "Station")
assert not client.does_entity_exist(id, "Station")

stored = client.get_subscription(subscription_id)
stored.description = "NO2 above the limit"
client.update_subscription(stored)
assert [one.description for one in client.get_subscription_list()] == [stored.description]
