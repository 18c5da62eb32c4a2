"""The newest login wins, and no will follows it, while processes are suspended or away and clocks are wrong."""

import msgspec
import pytest

from cluster.config import MqttSettings, Timing
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, ClientBytes, ClientWaited, OperatorRequest, Peer, Send
from cluster.mqtt.packets import ConnackPacket, DisconnectPacket, PublishPacket, Will
from cluster.users import document
from cluster.users.document import User, UsersDocument
from cluster.users.secrets import stored_secret
from tests.support.cluster.crashes import restart_coordinator_of
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Firmware, Site

SESSIONS = pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])
FIRST, SECOND = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)
WILL, ONLINE = Will("state", b"offline", 1, True), PublishPacket("state", b"online", retain=True)
HOLD_S = 6


class Street(Site):
    """A cluster with a subscriber of `state`, in which messages can be delayed and clocks be wrong."""

    def __init__(self, **settings):
        self.skews_us = {}
        super().__init__(timing=Timing(role_lost_ms=60_000), mqtt=MqttSettings(will_hold_s=HOLD_S), **settings)
        self._watcher = self.device("watcher", "state")

    def _carry_up(self, client):
        peer, number = client.socket
        self.assembly.feed(peer, ClientBytes(number, client.up.popleft(), self._time_us() + self.skews_us.get(peer, 0)))

    def seen(self):
        return [payload for _, payload in self._watcher.messages()]

    def lamp(self, name="lamp", **fields):
        self.wait(0.2)
        return self.device(name, will=WILL, **fields)

    def delay(self, is_delayed):
        """Hold the messages that a function of sender and Send selects, and return the function that releases them."""
        held, usual = [], self.assembly.instruct

        def instruct(peer, instructions):
            for one in usual(peer, instructions):
                if type(one) is Send and is_delayed(peer, one):
                    held.append((peer, one))
                else:
                    yield one

        def release(*, are_lost=False):
            self.assembly.instruct = usual
            for one in () if are_lost else held:
                self.assembly.perform(*one)

        self.assembly.instruct = instruct
        return release

    def suspend_coordinator(self):
        """Return the function that kills and replaces it."""
        release = self.delay(lambda _, one: one.peer == COORDINATOR_PEER)
        return lambda: (release(are_lost=True), restart_coordinator_of(self.assembly), self.wait(3))

    def expel(self, device):
        peer, number = device.socket
        parts = self.assembly.roles[peer].machine.parts
        parts.release.disconnect(parts.table.connections[number])
        self.wait(0.2)

    def queued_login(self, slot, session, *packets, waited_s=5, has_left=False):
        device = Firmware(self, self.login("lamp", will=WILL, **session), slot)
        for packet in packets:
            device._send(packet)
        device.up.append(b"".join(device.up.popleft() for _ in range(len(device.up))))
        peer, number = device.socket
        self.assembly.feed(peer, ClientWaited(number, self._time_us(), waited_s * 10**6, has_left))
        self.wait(3)
        return device


@SESSIONS
@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.parametrize(("waited_s", "has_left"), [(5, False), (0, True)])
def test_an_older_or_abandoned_login_takes_nothing_over(session, slot, waited_s, has_left):
    street = Street()
    live = street.lamp(**session)
    stale = street.queued_login(slot, session, waited_s=waited_s, has_left=has_left)
    assert (bool(live.socket), stale.socket, street.seen()) == (True, None, [])


@SESSIONS
@pytest.mark.parametrize("slot", [0, 1])
def test_an_older_login_still_publishes_what_it_has_sent(session, slot):
    street = Street()
    live = street.lamp(**session)
    street.queued_login(slot, session, PublishPacket("state", b"last"), DisconnectPacket(), has_left=True)
    assert (bool(live.socket), street.seen()) == (True, ["last"])


@pytest.mark.parametrize("slot", [0, 1])
def test_an_older_login_does_not_replace_the_retained_will_of_a_newer_one(slot):
    street = Street()
    street.lamp().drop()
    street.wait(1)
    street.queued_login(slot, {}, ONLINE, has_left=True)
    assert street.device("late", "state").messages() == [("state", "offline")]


@pytest.mark.parametrize("slot", [0, 1])
def test_an_older_clean_start_leaves_a_newer_session(slot):
    street = Street()
    street.lamp(**PERSISTENT).say(DisconnectPacket())
    street.queued_login(slot, {})
    assert street.lamp(**PERSISTENT).came[0].session_present


@SESSIONS
@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.parametrize("will", [None, WILL], ids=["at once", "after storing its will"])
def test_the_newer_login_survives_the_coordinator(session, slot, will):
    street = Street()
    older = street.lamp(slot=slot, **session)
    replace = street.suspend_coordinator()
    street.wait(0.2)
    newer = street.device("lamp", slot=1 - slot, will=will)
    street.wait(3)
    newer.say(ONLINE)
    replace()
    # The older will is published if that can precede the CONNACK, and dropped otherwise.
    assert (older.socket, bool(newer.socket), street.seen()) == (None, True, ["offline"] * bool(will) + ["online"])
    dropped = sum(street.assembly.roles[one].machine.counters["wills_outdated"] for one in (FIRST, SECOND))
    assert dropped == sum("will dropped" in line for line in street.log) == (not will)


def test_a_clean_start_that_the_coordinator_never_sees_ends_the_session():
    street = Street()
    street.lamp(slot=1, **PERSISTENT).say(DisconnectPacket())
    replace = street.suspend_coordinator()
    street.lamp().say(DisconnectPacket())
    street.wait(3)
    replace()
    assert not street.lamp(**PERSISTENT).came[0].session_present


@pytest.mark.parametrize(("name", "session"), [("lamp", {}), ("renamed", {}), ("lamp", PERSISTENT)])
def test_a_return_drops_a_held_will_without_the_coordinator(name, session):
    street = Street()
    street.expel(street.lamp(slot=1, **session))
    replace = street.suspend_coordinator()
    back = street.lamp(name, **session)
    street.wait(2 * HOLD_S)
    replace()
    assert (type(back.came[0]), street.seen()) == (ConnackPacket, [])


@pytest.mark.parametrize(("earlier", "session"), [({}, {}), (PERSISTENT, PERSISTENT), (PERSISTENT, {})])
def test_an_abandoned_return_leaves_the_will_held(earlier, session):
    street = Street()
    street.expel(street.lamp(**earlier))
    release = street.delay(lambda _, one: one.peer == COORDINATOR_PEER)
    street.lamp(**session).drop()
    release()
    street.wait(1)
    assert street.seen() == []
    street.wait(HOLD_S + 2)
    assert street.seen() == ["offline"]


@pytest.mark.parametrize("stays", [True, False])
def test_a_restored_will_does_not_follow_a_clean_start(stays):
    street, starts = Street(), []
    street.lamp(slot=1, **PERSISTENT)
    start, street.assembly.starter = street.assembly.starter, lambda *one: starts.append(one)
    street.crash(SECOND)
    street.run_until(lambda: starts)
    street.lamp().say(*[] if stays else [DisconnectPacket()])
    start(*starts[-1])
    street.wait(4)
    assert street.seen() == []
    assert not street.lamp(**PERSISTENT).came[0].session_present


def test_connack_waits_for_a_will_that_is_already_on_its_way():
    street = Street()
    older = street.lamp(slot=1)
    release = street.delay(lambda peer, one: peer == SECOND and type(one.message).__name__ == "Publications")
    older.drop()
    newer = street.lamp()
    newer.say(ONLINE)
    street.wait(8)
    assert newer.came == []
    release()
    street.wait(1)
    assert street.seen() == ["offline", "online"]


@SESSIONS
@pytest.mark.parametrize("slot", [0, 1])
def test_a_clock_that_is_behind_or_set_back_locks_no_device_out(session, slot):
    street = Street()
    older = street.lamp(**session)
    street.wait(2)
    street.skews_us[Peer(CONNECTION_POINT, slot)] = -3600 * 10**6
    newer = street.lamp(slot=slot, **session)
    assert (older.socket, type(newer.came[0]), bool(newer.socket)) == (None, ConnackPacket, True)


@SESSIONS
def test_a_login_whose_secret_is_replaced_has_no_will(session):
    street = Street(users=True)
    watcher = street.device("watcher", "state", user="truck")
    lamp = street.lamp(**session)
    users = {"truck": User("truck", SECRETS), "operator": User("operator", (str(stored_secret("other")),))}
    text = document.encode(UsersDocument(ROLES, users))
    street.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    street.wait(3)
    assert (lamp.socket, bool(watcher.socket), watcher.messages()) == (None, True, [])
