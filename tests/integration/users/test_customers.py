"""Customers with one role and one group name take nothing from each other."""

import msgspec

from actors.broker.clients.dead_letters import Letter, groups_in, letters_of
from cluster.mqtt.packets import PublishPacket
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_config
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device


@conversation
async def test_each_customer_has_its_own_shared_subscription():
    role = {"publish": "all", "receive": 'customer == "{user.customer}" or public == true'}
    customers = {"acme-1": "acme", "acme-2": "acme", "bolt": "bolt"}
    secrets = [str(stored_secret("made"))]
    users = {
        name: {"role": "r", "secrets": secrets, "attributes": {"customer": one}} for name, one in customers.items()
    }
    async with LocalCluster(users={"roles": {"r": role}, "users": users}) as cluster:
        port, got = await cluster.listen_mqtt(), {}
        devices = {name: await Device().connect(port, "d", username=name, password=b"made") for name in customers}
        for device in devices.values():
            await device.subscribe("$share/workers/weather")
            await device.subscribe("end")
        devices["bolt"].send(*(PublishPacket(topic, b'{"public": true}') for topic in ["weather"] * 20 + ["end"]))
        for name, device in devices.items():
            got[name] = 0
            while (await device.message())[0] != "end":
                got[name] += 1
        assert (got["acme-1"] + got["acme-2"], got["bolt"]) == (20, 20)
        await Device.close_all()


def test_a_customers_dead_letters_are_selected_by_user_and_group(tmp_path):
    letters = [Letter(f"{user}/$group/billing/0", 1, "rejected", "p", 1, 0) for user in ("acme", "bolt")]
    (tmp_path / "dead-letters-0.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(letters))
    selected = {
        name: groups_in(list(letters_of(edge_config(tmp_path), None, name))) for name in ("billing", "acme/billing")
    }
    assert selected == {"billing": ["acme/billing", "bolt/billing"], "acme/billing": ["acme/billing"]}
