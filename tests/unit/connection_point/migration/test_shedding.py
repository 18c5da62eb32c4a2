"""Which sessions a connection point gives away first."""

from __future__ import annotations

from cluster.messages import COORDINATOR_PEER, Received
from cluster.messages.ids import SESSION_MASK
from cluster.messages.rebalancing import ChooseClients, MeasureLoad, Share
from cluster.mqtt.packets import PublishPacket
from tests.support.mqtt.site import PERSISTENT, Site


def test_subscribers_move_after_publishers():
    site = Site()
    for number in range(4):
        site.device(f"subscriber-{number}", "t", **PERSISTENT)
        device = site.device(f"publisher-{number}", **PERSISTENT)
    device.say(PublishPacket("t", b"1", 0))
    point = site.assembly.connection_points()[0]
    parts = site.assembly.roles[point].machine.parts
    site.assembly.feed(point, Received(COORDINATOR_PEER, MeasureLoad(1)))
    half = parts.shedding._loads.sum() / 2
    site.assembly.feed(point, Received(COORDINATOR_PEER, ChooseClients(2, [Share(1, half, 0)], [])))
    site.wait(2)
    chosen = [parts.table.sessions[key & SESSION_MASK].client_id for key in parts.shedding._chosen[1]]
    assert sorted(chosen) == [f"publisher-{number}" for number in range(4)]
