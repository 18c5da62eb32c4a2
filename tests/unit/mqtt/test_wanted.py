"""The wanted flag of MQTT devices, on a simulated clock."""

import msgspec
import pytest

from cluster.messages import OperatorRequest
from cluster.mqtt.packets import PublishPacket, SubackPacket, SubscribePacket, TopicRequest, UnsubscribePacket
from cluster.mqtt.reasons import Reason
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Site

FLAG = "$kittiwake/wanted/trucks/1"


def flags(site, device, seconds=2):
    site.wait(seconds)
    came, device.came = device.came, []
    return [(one.payload, one.retain) for one in came if isinstance(one, PublishPacket) and one.topic == FLAG]


def count(site, name):
    return sum(site.assembly.roles[peer].machine.gauges()[name] for peer in site.assembly.connection_points())


@pytest.mark.parametrize("version", [4, 5])
def test_the_flag_follows_the_subscriptions_to_its_topic(version):
    site = Site()
    truck = site.device("truck", FLAG, "trucks/#", version=version)
    site.device("other", "trucks/2", "water/#", "$SYS/#", "$kittiwake/wanted/trucks/+", slot=1)
    assert flags(site, truck) == [(b"0", True)]
    office = site.device("office", "trucks/+", slot=1)
    assert flags(site, truck) == [(b"1", False)]
    office.say(UnsubscribePacket(2, ("trucks/+",)))
    assert flags(site, truck, 3) == [], "a subscriber that returns within 5 s does not switch the device"
    assert flags(site, truck, 4) == [(b"0", False)]
    truck.say(SubscribePacket(2, (TopicRequest(FLAG),)))
    assert flags(site, truck) == [(b"0", True)]
    assert (count(site, "sources"), count(site, "sources_wanted")) == (1, 0)
    truck.say(UnsubscribePacket(3, (FLAG,)))
    site.device("office", "#")
    assert (flags(site, truck), count(site, "sources")) == ([], 0)


@pytest.mark.parametrize(
    "text", ["$kittiwake/wanted/#", "$kittiwake/wanted/", f"where/a > 1/{FLAG}", f"$share/g/{FLAG}"]
)
def test_a_flag_names_one_topic(text):
    site = Site()
    (answer,) = [one for one in site.device("truck", text).came if isinstance(one, SubackPacket)]
    assert answer.reasons == (Reason.TOPIC_FILTER_INVALID,)
    assert "must be followed by one topic" in answer.properties.reason_string


def test_a_resumed_session_gets_the_flag_through_another_connection_point():
    site = Site()
    site.device("truck", FLAG, **PERSISTENT).drop()
    site.device("office", "trucks/1")
    assert flags(site, site.device("truck", slot=1, **PERSISTENT)) == [(b"1", True)]


def test_the_flag_needs_permission_to_publish_and_follows_a_new_role():
    def install(publish):
        roles = ROLES | {"truck": Role({}, publish, "none" if "trucks" in publish else "exists x")}
        text = document.encode(UsersDocument(roles, {name: User(name, SECRETS) for name in roles}))
        site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))

    site = Site(users=True)
    install('topic starts_with "trucks/"')
    site.wait(1)
    truck = site.device("truck", FLAG, user="truck")
    assert flags(site, truck) == [(b"0", True)]
    install('topic starts_with "vans/"')
    assert flags(site, truck) == [(b"1", False)]
    assert any("may publish none of the announced readings" in line for line in site.log)
