"""Which sessions a connection point gives away first."""

from cluster.messages import COORDINATOR_PEER, Received
from cluster.messages.ids import SESSION_MASK
from cluster.messages.rebalancing import ChooseClients, MeasureLoad, Share
from cluster.mqtt.packets import PublishPacket
from tests.support.mqtt.site import PERSISTENT, Site


def chosen_for(site, fraction, traffic=lambda: None):
    """Return the clients that the first connection point chooses for this fraction of its load."""
    point = site.assembly.connection_points()[0]
    parts = site.assembly.roles[point].machine.parts
    site.assembly.feed(point, Received(COORDINATOR_PEER, MeasureLoad(1)))
    traffic()
    site.assembly.feed(point, Received(COORDINATOR_PEER, MeasureLoad(2)))
    share = Share(1, fraction * parts.shedding._loads.sum(), 0)
    site.assembly.feed(point, Received(COORDINATOR_PEER, ChooseClients(3, [share], [])))
    site.wait(3)
    return sorted(parts.table.sessions[key & SESSION_MASK].client_id for key in parts.shedding._chosen[1])


def test_the_same_part_of_the_subscribers_and_of_the_publishers_moves():
    site = Site()
    for number in range(4):
        site.device(f"subscriber-{number}", "t", **PERSISTENT)
        device = site.device(f"publisher-{number}", **PERSISTENT)
    device.say(PublishPacket("t", b"1", 0))
    assert chosen_for(site, 0.5) == ["publisher-1", "publisher-3", "subscriber-1", "subscriber-3"]


def test_quiet_devices_among_busy_ones_do_not_reconnect():
    site = Site()
    busy = [site.device(f"busy-{number}", **PERSISTENT) for number in range(6)]
    for number in range(4):
        site.device(f"quiet-{number}", **PERSISTENT)

    def traffic():
        for device in busy:
            device.say(*[PublishPacket("t", b"1", 0)] * 5)

    assert chosen_for(site, 1, traffic) == [f"busy-{number}" for number in range(6)]
