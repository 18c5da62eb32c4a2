"""An MQTT login that meets a crash, a departure or a stop gets no refusal, which would end many clients for good."""

import msgspec
import pytest

from cluster.config import ClientLimits, ClientPort
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    Authenticate,
    Authenticated,
    ClientClosed,
    ClientConnected,
    ClientPassable,
    DisconnectClients,
    DivertClients,
    FindHome,
    MoveClients,
    OperatorRequest,
    PassClient,
    Peer,
    Received,
)
from cluster.mqtt.packets import ConnackPacket, PublishPacket, Will
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.users.secrets import stored_password
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Firmware, Site

STAYER, HOME = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)
LIMITS = ClientLimits(login_ms=6000)
SESSIONS = pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])


def parts_of(site, peer):
    return site.assembly.roles[peer].machine.parts


def answers(device):
    return [(one.reason, one.session_present) for one in device.came if isinstance(one, ConnackPacket)]


def assert_closed_without_connack(site, device, peer, reason):
    assert (device.came, device.socket) == ([], None)
    (line,) = [one for one in site.log if "lamp" in one]
    assert reason in line
    assert site.assembly.roles[peer].machine.counters["refused"] == 1


def site_with_a_session_at_home(*, shared=True, **settings):
    site = Site(client_limits=LIMITS, client_port=ClientPort(shared=shared), **settings)
    site.device("lamp", slot=1, **PERSISTENT).drop()
    site.wait(1)
    return site


def crash_home(site):
    """Kill the session's connection point, and return the function that lets its replacement start."""
    starts, start = [], site.assembly.starter
    site.assembly.starter = lambda *one: starts.append(one)
    site.crash(HOME)
    site.run_until(lambda: starts)
    return lambda: start(*starts[-1])


@pytest.mark.parametrize(("shared", "version"), [(True, 4), (False, 5)])
def test_a_login_waits_for_a_slow_replacement_beyond_the_login_timeout(shared, version):
    site = site_with_a_session_at_home(shared=shared)
    start = crash_home(site)
    device = site.device("lamp", version=version, **PERSISTENT)
    site.wait(9)
    assert device.came == []
    start()
    site.run_until(lambda: device.came or not device.socket)
    assert answers(device) == [(0, True)]
    assert not parts_of(site, STAYER).login._overdue


def test_a_login_that_has_waited_long_asks_the_coordinator_rarely(monkeypatch):
    site = site_with_a_session_at_home()
    crash_home(site)
    device = site.device("lamp", **PERSISTENT)
    site.wait(5)
    login, requests = parts_of(site, STAYER).login, []
    look_up = login._look_up_home
    monkeypatch.setattr(login, "_look_up_home", lambda *request: (requests.append(request), look_up(*request)))
    site.wait(6)
    assert (3 <= len(requests) <= 4, device.came) == (True, [])


def test_only_the_newest_login_of_a_device_keeps_waiting():
    site = site_with_a_session_at_home()
    crash_home(site)
    older = site.device("lamp", **PERSISTENT)
    site.wait(1)
    newer = site.device("lamp", **PERSISTENT)
    site.wait(5)
    assert_closed_without_connack(site, older, STAYER, "a newer login")
    newer.drop()
    site.wait(0)
    assert not parts_of(site, STAYER).table.connections
    assert not parts_of(site, STAYER).login._overdue


def test_the_messages_of_a_device_that_has_left_do_not_wait_for_its_session():
    site = site_with_a_session_at_home()
    reader, start = site.device("reader", "t"), crash_home(site)
    device = site.device("lamp", **PERSISTENT)
    device.say(PublishPacket("t", b"1"))
    device.drop()
    site.wait(5)
    assert len(parts_of(site, STAYER).table.connections) == 1
    start()
    site.wait(3)
    assert reader.messages() == [("t", "1")]


def test_a_login_that_the_coordinator_does_not_answer_is_closed():
    site = site_with_a_session_at_home()
    record = site.assembly.instruct
    site.assembly.instruct = lambda peer, instructions: [
        one for one in record(peer, instructions) if type(getattr(one, "message", None)) is not FindHome
    ]
    device = site.device("lamp", **PERSISTENT)
    site.wait(8)
    assert_closed_without_connack(site, device, STAYER, "no reply from the coordinator")


def test_a_login_whose_home_crashes_before_it_replies_is_closed():
    site = site_with_a_session_at_home()
    device = Firmware(site, site.login("lamp", **PERSISTENT))
    while not site.assembly.roles[STAYER].machine.gauges()["forwarded_clients"]:
        site.step()
    site.crash(HOME)
    site.run_until(lambda: not device.socket)
    assert_closed_without_connack(site, device, STAYER, "the connection point with this session")


@pytest.mark.parametrize("users", [False, True])
@pytest.mark.parametrize("leaves", [False, True])
def test_a_forwarded_login_follows_a_session_that_has_moved_meanwhile(users, leaves):
    site, delayed = site_with_a_session_at_home(users=users), []
    reader, home = site.device("reader", "t"), site.assembly.roles[HOME].machine
    receive, home._forwarded.received = home._forwarded.received, lambda *message: delayed.append(message)
    device = site.device("lamp", **PERSISTENT)
    device.say(PublishPacket("t", b"1"))
    home.parts.client_moves.move(list(home.parts.table.sessions.values()), STAYER.slot, "")
    site.run_until(lambda: not home.parts.table.sessions)
    home._forwarded.received = receive
    for message in delayed:
        receive(*message)
    if leaves:
        device.drop()
    site.wait(1)
    assert answers(device) == ([] if leaves else [(0, True)])
    assert reader.messages() == [("t", "1")]
    assert not home.counters["refused"]


def test_reconnects_are_announced_for_as_long_as_their_move_takes():
    site, orders = Site(), []
    device, parts = site.device("lamp", "switch", slot=1, **PERSISTENT), parts_of(site, HOME)
    site.assembly.instruct = lambda peer, given: (
        orders.extend(one for one in given if type(one) is DivertClients and peer == HOME) or given
    )
    barrier = parts.client_moves._barrier
    request, barrier.request = barrier.request, lambda: None
    parts.client_moves.move(list(parts.table.sessions.values()), STAYER.slot, "")
    site.wait(14)
    assert device.socket
    assert [(one.slot, len(one.addresses)) for one in orders] == [(0, 1), *4 * [(0, 0)]]
    barrier.request = request
    site.run_until(lambda: not parts.table.sessions)
    orders.clear()
    site.wait(10)
    assert not orders


def test_a_login_during_a_stop_is_closed():
    site = Site()
    site.assembly.feed(STAYER, Received(COORDINATOR_PEER, DisconnectClients()))
    assert_closed_without_connack(site, site.device("lamp"), STAYER, "the cluster stops")


def connect_to_the_leaver(site, session, *, is_passable):
    """Send CONNECT on a socket that was accepted before its connection point began to leave."""
    device = Firmware(site, site.login("lamp", **session), 1)
    connect, number = device.up.pop(), device.socket[1]
    if is_passable:
        site.assembly.feed(HOME, ClientPassable(number))
    site.scale(connection_points=1)
    while not parts_of(site, HOME).client_departure.is_closed:
        site.step()
    device.up.append(connect)
    site._carry_up(device)
    return device


@SESSIONS
def test_a_leaving_connection_point_passes_a_login_on(session):
    site, orders = site_with_a_session_at_home(users=True), []
    site.assembly.instruct = lambda _, given: orders.extend(one for one in given if type(one) is PassClient) or given
    device = connect_to_the_leaver(site, session, is_passable=True)
    (order,) = orders
    assert order.slot == STAYER.slot
    device.socket = STAYER, 99
    site.assembly.feed(HOME, ClientClosed(order.connection))
    site.assembly.feed(STAYER, ClientConnected(99, "127.0.0.1", "", "mqtt", state=order.state))
    site.run_until(lambda: device.came or not device.socket)
    assert answers(device) == [(0, bool(session))]


@SESSIONS
def test_a_leaving_connection_point_closes_a_login_that_it_cannot_pass_on(session):
    site = site_with_a_session_at_home()
    device = connect_to_the_leaver(site, session, is_passable=False)
    while device.socket:
        site.step()
    assert_closed_without_connack(site, device, HOME, "about to leave")


@pytest.mark.parametrize(("staying", "slots"), [((HOME.slot,), [HOME.slot]), ((), [])])
def test_a_login_that_is_already_waiting_is_passed_only_to_a_connection_point_that_stays(staying, slots):
    site, orders = site_with_a_session_at_home(), []
    crash_home(site)
    device = site.device("lamp", **PERSISTENT)
    site.assembly.feed(STAYER, ClientPassable(device.socket[1]))
    site.assembly.instruct = lambda _, given: orders.extend(one for one in given if type(one) is PassClient) or given
    site.assembly.feed(STAYER, Received(COORDINATOR_PEER, MoveClients(["host:1"], 1, staying)))
    site.run_until(lambda: orders or not device.socket)
    assert ([one.slot for one in orders], device.came) == (slots, [])


def test_a_login_whose_forwarder_leaves_gets_no_disconnect_before_connack():
    site = Site()
    site.device("lamp", slot=0, **PERSISTENT).drop()
    home = site.assembly.roles[site.assembly.connection_points()[0]].machine
    home._forwarded.received = lambda *_: None  # the forwarded login gets no reply
    device = site.device("lamp", slot=1, **PERSISTENT)
    site.scale(connection_points=1)
    site.wait(1)
    assert (device.socket, device.came) == (None, [])
    assert any("before CONNACK: the client moves" in line for line in site.log)


def test_a_clean_login_whose_client_has_left_is_forwarded_and_publishes_everything():
    site, checks = Site(users=True), []
    roles = ROLES | {"slow": Role({}, "all", "all", limits=Limits(publications_per_s=5))}
    users = {"operator": User("operator", SECRETS), "ana": User("slow", (str(stored_password("made", 16 * b"s")),))}
    site.assembly.request(
        OperatorRequest("users", msgspec.json.encode({"document": encode(UsersDocument(roles, users))}))
    )
    site.wait(1)
    screen = site.device("screen", "t")
    site.device("other", slot=1, will=Will("w", b"x"))  # its held will keeps the forwarder running

    def hold_checks(_, instructions):
        checks.extend(one for one in instructions if type(one) is Authenticate)
        return [one for one in instructions if type(one) is not Authenticate]

    record, site.assembly.instruct = site.assembly.instruct, hold_checks
    device = Firmware(site, site.login("lamp", user="ana"), 1)
    site.assembly.feed(HOME, ClientPassable(device.socket[1]))
    device.say(*(PublishPacket("t", b"%d" % number) for number in range(20)))
    device.drop()
    site.scale(connection_points=1)
    while not parts_of(site, HOME).client_departure.is_closed:
        site.step()
    site.assembly.instruct, (check,) = record, checks
    site.assembly.feed(HOME, Authenticated(check.connection, site.assembly.checker(check.check)))
    site.wait(6)
    assert screen.messages() == [("t", str(number)) for number in range(20)]
    assert "ana/lamp" not in parts_of(site, STAYER).table.by_client_id


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("fields", [{}, {"will": Will("lamp/state", b"offline")}], ids=["without will", "with will"])
def test_a_session_is_present_only_after_its_first_connack(version, fields):
    site = Site()
    fields = fields | (PERSISTENT if version == 5 else {"clean_start": False}) | {"version": version}
    first = Firmware(site, site.login("lamp", **fields))
    peer = first.socket[0]
    disk = site.assembly.session_disks[peer]
    site.assembly.sync = lambda *_: disk.sync()  # the process never learns that the session is stored
    while not disk.read().sessions:
        site.step()
    del site.assembly.sync
    site.restart(is_clean=False)
    assert first.came == []
    for is_present in (False, True):
        device = site.device("lamp", **fields)
        site.wait(1)
        assert answers(device) == [(0, is_present)]
        site.restart(is_clean=False)
