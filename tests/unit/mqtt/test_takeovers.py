"""A device's new connection comes after its old one, under random schedules and at either connection point."""

import pytest

from cluster.messages import COORDINATOR_PEER, Publications, Received, Relay, Send, TakeoverBarrier
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, Will
from tests.support.mqtt.site import PERSISTENT, Firmware, Site
from tests.support.mqtt.steps import send_and_sleep

SESSIONS = pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])


@pytest.mark.full(after=1)
@SESSIONS
@pytest.mark.parametrize("earlier", [{}, PERSISTENT], ids=["was clean", "was persistent"])
@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.parametrize("is_dropped", [False, True])
def test_the_old_will_comes_before_the_first_publication_of_the_new_connection(earlier, session, slot, is_dropped):
    site = Site(users=is_dropped)
    watcher = site.device("watcher", "state/#")
    for n in range(8):
        topic, version = f"state/{n}", 4 + n % 2
        will = Will(topic, b"Offline", n % 3, True)
        old = site.device(f"lamp{n}", version=version, will=will, **earlier)
        if is_dropped:
            old.drop()
        Firmware(site, site.login(f"lamp{n}", version, will=will, **session), slot).say(
            PublishPacket(topic, b"Online", retain=True)
        )
        assert watcher.messages() == [(topic, "Offline"), (topic, "Online")]
    assert [payload for _, payload in site.device("late", "state/#").messages()] == ["Online"] * 8


def test_a_clean_start_elsewhere_ends_a_persistent_session_that_is_connected():
    site = Site()
    site.device("lamp", "t", **PERSISTENT)
    site.device("lamp", slot=1)
    assert not site.device("lamp", **PERSISTENT).came[0].session_present


@pytest.mark.full(after=1)
@SESSIONS
@pytest.mark.parametrize("slots", [(0, 0, 0), (0, 1), (1, 0, 1)])
def test_a_takeover_does_not_lose_what_the_old_connection_sent_before_connack(session, slots):
    for seed in range(5):
        site = Site(seed)
        reader = site.device("reader", "t")
        site.device("sensor", **session).drop()
        for n, slot in enumerate(slots):
            send_and_sleep(site, site.login("sensor", **session), slot, PublishPacket("t", b"%d" % n))
        site.wait(3)
        assert sorted(reader.messages()) == [("t", str(n)) for n in range(len(slots))]


@SESSIONS
def test_a_login_elsewhere_waits_for_the_last_publication_of_the_old_connection(session):
    site = Site()
    reader, old = site.device("reader", "t"), site.device("sensor", **session)
    delayed = []

    def delay(peer, instructions):
        late = [one for one in instructions if peer.slot == 0 and type(getattr(one, "message", 0)) is Publications]
        delayed.extend((one.peer, Received(peer, one.message)) for one in late)
        return [one for one in instructions if one not in late]

    site.assembly.instruct = delay
    old.say(PublishPacket("t", b"1"))
    Firmware(site, site.login("sensor"), 1).say(PublishPacket("t", b"2"))
    site.assembly.feed(*delayed.pop())
    site.wait(1)
    assert reader.messages() == [("t", "1"), ("t", "2")]


def test_a_login_does_not_overtake_the_disconnect_of_a_forwarded_connection():
    def lose_relays(_, instructions):
        return [one for one in instructions if not (isinstance(one, Send) and isinstance(one.message, Relay))]

    site = Site()
    watcher = site.device("watcher", "state")
    site.device("lamp", **PERSISTENT).drop()
    old = site.device("lamp", slot=1, will=Will("state", b"Offline", 1, False), **PERSISTENT)
    usual, site.assembly.instruct = site.assembly.instruct, lose_relays
    old.say(DisconnectPacket())
    new = site.device("lamp", **PERSISTENT)
    site.assembly.instruct = usual
    site.wait(3)
    assert (new.came[0].session_present, watcher.messages()) == (True, [])


def test_a_lost_barrier_only_delays_the_login():
    def lose_barriers(peer, instructions):
        return [
            one
            for one in instructions
            if not (peer == COORDINATOR_PEER and isinstance(one, Send) and isinstance(one.message, TakeoverBarrier))
        ]

    site = Site()
    site.assembly.instruct = lose_barriers
    lamp = site.device("lamp")
    assert lamp.came == []
    site.wait(3)
    assert lamp.came[0].reason == 0
