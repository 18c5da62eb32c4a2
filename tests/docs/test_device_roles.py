"""Each role that the manual or a new users file gives to devices confines them to their own topics."""

import re

import pytest
import yaml

from cluster.errors import RejectedError
from cluster.testing import LocalCluster
from cluster.users.editing import NEW_FILE
from tests.support.conversation import conversation
from tests.support.manual import page

EXAMPLES = re.sub(r"# (sensor|truck):", r"\1:", NEW_FILE)


def role_in(text, name):
    """Return a role from the first section `roles` of a page that defines it."""
    sections = (yaml.safe_load(one)["roles"] for one in re.findall(r"^roles:\n(?:  .*\n)+", text, re.MULTILINE))
    return next(one[name] for one in sections if name in one)


@pytest.mark.parametrize(
    ("source", "role", "topic"),
    [
        ("", "sensor", "air/{}"),
        ("", "truck", "trucks/{}"),
        ("", "edge", "{}/kitchen/air"),
        ("how-to/set-up-a-fleet.md", "truck", "trucks/{}"),
        ("how-to/raspberry-pi-gateway.md", "device", "{}/air"),
        ("how-to/program-a-device.md", "device", "devices/{}"),
        ("how-to/watch-zones.md", "vehicle", "{}/gps"),
        ("reference/users.md", "sensor", "air/{}"),
        ("reference/users.md", "truck", "trucks/{}/door"),
    ],
)
@conversation
async def test_a_device_publishes_only_on_its_own_topics(source, role, topic):
    users = {
        "roles": {role: role_in(page(source) if source else EXAMPLES, role)},
        "users": {"d1": {"role": role, "attributes": {"customer": "acme", "customers": "/acme/"}}},
    }
    async with LocalCluster(users=users) as cluster, cluster.connect("d1", user="d1") as device:
        await device.publish({"kind": "air", "topic": topic.format("d1")})
        for foreign in topic.format("d2"), topic.format("d10"), "commands/d2":
            with pytest.raises(RejectedError, match="permission"):
                await device.publish({"kind": "air", "topic": foreign})


@pytest.mark.parametrize("guide", ["raspberry-pi-gateway", "write-alarms", "secure", "program-a-device"])
def test_a_guide_gives_no_device_an_unrestricted_role(guide):
    added = re.findall(r"user add (\S+) --role (?:operator|publisher)", page(f"how-to/{guide}.md"))
    assert set(added) <= {"boss"}
