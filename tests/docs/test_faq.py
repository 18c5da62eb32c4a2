"""The recipes to which the frequent questions lead work."""

import asyncio
import contextlib
import re

import yaml

from cluster.testing import LocalCluster
from tests.support.manual import blocks, marked, page
from tests.support.waiting import deadline


def received(roles, users, publications):
    """Publish each `(user, attributes)`, and return by user the values of `n` received before the last one, 0."""

    async def story():
        publishers = {name for name, _ in publications}
        document = {"roles": roles, "users": users}
        async with deadline(), LocalCluster(users=document) as cluster, contextlib.AsyncExitStack() as stack:
            clients = {name: await stack.enter_async_context(cluster.connect(user=name)) for name in users}
            streams = {name: await clients[name].subscribe("exists n") for name in users.keys() - publishers}
            for name, attributes in publications:
                await clients[name].publish(attributes)
            numbers = {name: [] for name in streams}
            for name, stream in streams.items():
                while number := (await anext(stream)).attributes["n"]:
                    numbers[name].append(number)
            return numbers

    return asyncio.run(story())


def test_customers_share_a_device():
    trucks = {"shared": "/acme/globex/", "other": "/acme-2/", "last": "/acme/acme-2/globex/"}
    users = {name: {"role": "truck", "attributes": {"customers": owners}} for name, owners in trucks.items()}
    users |= {name: {"role": "customer", "attributes": {"customer": name}} for name in ("acme", "acme-2", "globex")}
    publications = [("shared", {"n": 1}), ("other", {"n": 2, "customers": "/acme/"}), ("last", {"n": 0})]
    (example,) = blocks(marked("reference/users.md", "shared"), "yaml")
    roles = yaml.safe_load(example)["roles"]
    assert received(roles, users, publications) == {"acme": [1], "acme-2": [2], "globex": [1]}


def test_a_command_reaches_the_devices_of_one_group():
    (role,) = re.findall(r"`(receive: .+?)`", page("how-to/program-a-device.md"))
    roles = {"device": yaml.safe_load(role), "operator": {"publish": "all"}}
    groups = {"pump": {"group": "north"}, "fan": {"group": "north"}, "lamp": {"group": "south"}, "door": {}}
    users = {name: {"role": "device", "attributes": group} for name, group in groups.items()}
    publications = [("boss", {"topic": "groups/north/set", "n": 1})]
    publications += [("boss", {"topic": f"devices/{name}/set", "n": 0}) for name in groups]
    numbers = received(roles, users | {"boss": {"role": "operator"}}, publications)
    assert numbers == {"pump": [1], "fan": [1], "lamp": [], "door": []}
