"""Every query of an operator shows a filter as its author wrote it."""

import pytest

from cluster.language import parse
from cluster.messages import subscription_id
from cluster.mqtt.packets import Properties
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device

PERSISTENT = {"clean_start": False, "properties": Properties(session_expiry_interval=600)}


async def row_of(cluster, client_id):
    return (await cluster.admin.clients(client_id, "name"))["clients"][0]


@pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])
@conversation
async def test_an_mqtt_subscription_is_shown_as_its_topic_filter(session):
    written = ["shop/#", "air/+?no2>40 then every 2s", "$share/g/tills/1", "doors/+ ($where: open == true)"]
    async with LocalCluster() as cluster:
        device = await Device().connect(await cluster.listen_mqtt(), "till", **session)
        await cluster.admin.trace("t", "till")
        await device.subscribe(*written[:3])
        await device.subscribe("doors/+", properties=Properties(user_property=(("$where", "open == true"),)))
        traced = [one for one in (await cluster.admin.trace("t", "till"))["entries"] if one["event"] == "subscribe"]
        assert [one["detail"].partition(": ")[2] for one in traced] == written
        if session:
            await cluster.admin.disconnect("till")
        filters = (await row_of(cluster, "till"))["filters"]
        assert [one["written"] for one in filters] == written
        assert parse(filters[0]["filter"]).text == 'topic == "shop" or topic starts_with "shop/"'
        assert filters[1]["filter"].endswith("no2 > 40 then every 2s")
        why = await cluster.admin.why({"topic": "shop/1"}, client_id="till", number=filters[0]["number"])
        assert (why["filter"], why["matches"], "mqtt" in str(why["explanation"])) == ("shop/#", True, False)
        await Device.close_all()


@conversation
async def test_a_filter_is_not_shown_in_normal_form_or_with_what_the_cluster_adds():
    filter, rule = "a>1 and (b == 2 or c == 3)", "t is number then when t > 5 per id"
    async with LocalCluster() as cluster, cluster.connect("lab") as client:
        await client.subscribe(f"{filter} then every 2s")
        (listed,) = (await row_of(cluster, "lab"))["filters"]
        why = await cluster.admin.why({"a": 2}, client_id="lab", number=listed["number"])
        assert (why["filter"], why["explanation"]["kind"], why["matches"]) == (filter, "and", False)
        await cluster.admin.define("first", rule)
        await cluster.admin.define("second", rule, of=["first"])
        assert [one["filter"] for one in (await row_of(cluster, "condition/second"))["filters"]] == [rule]


@conversation
async def test_the_busiest_subscriptions_name_offline_sessions_and_leave_out_closed_ones(monkeypatch):
    async with LocalCluster() as cluster:
        await (await Device().connect(await cluster.listen_mqtt(), "till", **PERSISTENT)).subscribe("shop/#")
        await cluster.admin.disconnect("till")
        till, request = await row_of(cluster, "till"), cluster.admin._request
        number = till["filters"][0]["number"]
        ids = [subscription_id(till["client"] + 9, 0), *(subscription_id(till["client"], one) for one in (99, number))]

        async def with_a_sample(command, arguments):
            if command == "busiest":
                return {"subscriptions": [{"id": one, "client_id": None} for one in ids[: arguments["top"]]]}
            return await request(command, arguments)

        monkeypatch.setattr(cluster.admin, "_request", with_a_sample)
        (row,) = (await cluster.admin.busiest(2))["subscriptions"]
        assert (row["client_id"], row["connected"], row["written"]) == ("till", False, "shop/#")
        await Device.close_all()
