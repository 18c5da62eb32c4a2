"""A device's messages keep their order if its session moves while an earlier connection's are still on their way."""

import pytest

from cluster.messages import MATCHER
from cluster.mqtt.packets import PublishPacket
from tests.support.mqtt.site import PERSISTENT, Site


class HeldLanes(dict):
    """Delivers nothing from the access point `held` to the matchers."""

    held = None

    def __iter__(self):
        return (key for key in super().__iter__() if not (key[0] == self.held and key[1].layer == MATCHER))


@pytest.mark.parametrize("follows_socket", [False, True])
def test_a_session_without_subscriptions_does_not_overtake_its_own_messages(follows_socket):
    site = Site(0)
    assembly = site.assembly
    assembly.lanes = HeldLanes(assembly.lanes)
    subscriber, sensor = site.device("sub", "air/#", slot=1), site.device("sensor", slot=0, **PERSISTENT)
    donor = assembly.roles[assembly.connection_points()[0]].machine.parts
    (session,) = donor.table.sessions.values()
    assembly.lanes.held = session.access_point
    sensor.say(PublishPacket("air/1", b"1"))
    sensor.drop()
    if not follows_socket:
        donor.client_moves.move([session], 1, "")
        site.wait(0.4)
    returned = site.device("sensor", slot=1, **PERSISTENT)
    site.wait(6)  # longer than a login waits for older messages
    returned.say(PublishPacket("air/1", b"2"))
    site.wait(0.4)
    assembly.lanes.held = None
    site.wait(4)
    assert subscriber.messages() == [("air/1", "1"), ("air/1", "2")]
