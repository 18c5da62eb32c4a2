"""The stamps of a device's rows ascend across the exit points' logs, although the first one's clock is an hour fast."""

from collections import defaultdict

from cluster.config import OutputSettings
from cluster.exit_point.matched import stored_attributes
from cluster.messages import ACCESS_POINT, ClientsMoved, EpochEnd, Peer, Publications, Send, SyncClock
from cluster.mqtt.packets import ConnackPacket, Properties, PublishPacket, Will
from tests.support.cluster.contents import matched_rows
from tests.support.mqtt.site import PERSISTENT, Firmware, Site

HOUR_US = 3_600_000_000


class SkewedSite(Site):
    """Withholds the messages of the types in `withheld`, and keeps them in `held`."""

    def __init__(self):
        self.withheld, self.held = (), []
        super().__init__(output=OutputSettings(path="output", all=True))
        self.skews_us = defaultdict(int, {0: HOUR_US})
        self.assembly.matched_disk.wall_us = lambda slot: self._time_us() + self.skews_us[slot]

    def _record(self, peer, instructions):
        for one in instructions:
            if isinstance(one, Send) and isinstance(one.message, self.withheld):
                self.held.append((peer, one))
            else:
                yield one

    def rows(self):
        """Return (topic, slot, epoch, hours ahead) of all rows, in the order of their stamps."""
        disk = self.assembly.matched_disk
        found = sorted((disk.slots[slot].stamps[at], slot, row.payload) for slot, at, row in matched_rows(disk))
        return [
            (stored_attributes(payload)["topic"], slot, epoch, round((time_us - self._time_us()) / HOUR_US))
            for (epoch, time_us), slot, payload in found
        ]

    def move_session(self):
        parts = self.assembly.roles[self.assembly.connection_points()[0]].machine.parts
        parts.client_moves.move(list(parts.table.sessions.values()), 1, "")


def publish(site, topic, slot):
    device = site.device("sensor", slot=slot)
    device.say(PublishPacket(topic, b"1"))
    device.drop()


def test_release_times_follow_a_fast_clock_only_until_it_is_corrected():
    site = SkewedSite()
    publish(site, "first", 0)
    publish(site, "second", 1)
    site.wait(1)
    publish(site, "third", 1)
    site.skews_us[0] = 0
    site.wait(1)
    publish(site, "fourth", 1)
    assert site.rows() == [("first", 0, 1, 1), ("second", 1, 1, 1), ("third", 1, 1, 1), ("fourth", 1, 2, 0)]


def test_a_login_waits_for_a_silent_exit_point_but_not_for_ever():
    site = SkewedSite()
    site.withheld = SyncClock
    device = site.device("sensor")
    site.wait(3)
    assert device.came == []
    site.wait(3)
    assert [type(one) for one in device.came] == [ConnackPacket]


def test_a_retransmission_through_its_former_exit_point_precedes_the_next_message():
    site = SkewedSite()
    device = site.device("sensor", **PERSISTENT)
    site.withheld = Publications
    device.say(PublishPacket("first", b"1", 2, packet_id=1))
    device.drop()
    site.withheld = ()
    site.crash(Peer(ACCESS_POINT, 0))
    site.wait(3)
    site.move_session()
    site.wait(2)
    device = Firmware(site, site.login("sensor", **PERSISTENT), 1)
    device.say(PublishPacket("first", b"1", 2, packet_id=1, duplicate=True), PublishPacket("second", b"1"))
    assert [row[:2] for row in site.rows()] == [("first", 0), ("second", 1)]


def test_a_delayed_will_follows_the_last_message_from_before_its_session_moved():
    site = SkewedSite()
    will = Will("will", b"1", properties=Properties(will_delay_interval=3))
    device = site.device("sensor", "commands", will=will, **PERSISTENT)
    site.move_session()
    while site.assembly.coordinator._shared.transition is None:
        site.step()
    site.withheld = EpochEnd, ClientsMoved  # so that no view change of the move separates the two rows
    site.run_until(lambda: site.held)
    device.say(PublishPacket("last", b"1"))
    device.drop()
    site.withheld = ClientsMoved
    for peer, one in site.held:
        if isinstance(one.message, EpochEnd):
            site.assembly.perform(peer, one)
    site.wait(6)
    assert [row[:3] for row in site.rows()] == [("last", 0, 2), ("will", 1, 2)]
