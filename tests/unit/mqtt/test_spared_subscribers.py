"""An automatic scale-in makes no subscriber miss a message. The simulated sockets cannot be passed, as with TLS."""

import asyncio

import pytest

from cluster.config import Config, Layers, Transitions
from cluster.connection_point.migration import client_moves
from cluster.messages import COORDINATOR_PEER, ClientPassable, OperatorRequest
from cluster.mqtt.packets import PublishPacket, SubackPacket, SubscribePacket, TopicRequest
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.mqtt.site import PERSISTENT, Site


def scale_in(assembly):
    """Ask as the autoscaler does, and return the error."""
    answer, instructions = assembly.coordinator.ask(OperatorRequest("scale", b'{"connection_points": 1}'))
    for one in instructions:
        assembly.perform(COORDINATOR_PEER, one)
    return answer.error


def publish_while_scaling_in(site, count=30, between=lambda: None):
    sensor = site.device("sensor")
    assert not scale_in(site.assembly)
    for n in range(count):
        sensor.say(PublishPacket("air", b"%d" % n, 0))
        between()
        site.wait(0.2)
    return [("air", str(n)) for n in range(count)]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("topic", "session"),
    [("air", {}), ("$share/all/air", {}), ("air", {"clean_start": False})],
    ids=["clean", "shared", "no expiry"],
)
def test_a_subscriber_that_the_coordinator_does_not_know_yet_aborts_the_scale_in(seed, topic, session):
    site = Site(seed)
    screen, other = site.device("screen", topic, slot=1, **session), site.device("other", slot=1)
    assert publish_while_scaling_in(site, 5) == screen.messages()
    operation = site.assembly.coordinator.operation(1)
    assert (operation.state, "would miss messages" in operation.reason) == ("aborted", True)
    assert other.socket, "no client has been disturbed"
    assert sum("would miss messages" in line for line in site.log) == 1


def test_the_gauges_tell_the_subscribers_that_can_move_within_their_machine():
    site = Site()
    (
        site.device("tls", "air", slot=1),
        site.device("publisher", slot=1),
        site.device("kept", "air", slot=1, **PERSISTENT),
    )
    peer, number = site.device("plain", "air", slot=1).socket
    site.assembly.feed(peer, ClientPassable(number))
    site.wait(11)
    assert site.assembly.roles[peer].machine.parts.client_moves.gauges() == {"fixed_clients": 1, "local_clients": 2}


@pytest.mark.parametrize("seed", range(12))
def test_a_client_that_subscribes_during_the_departure_stays_once_it_has_its_suback(seed, monkeypatch):
    monkeypatch.setattr(client_moves, "CLEAN_BATCH", 1)
    site = Site(seed)
    devices = [site.device(f"d{number}", slot=1) for number in range(1 + seed % 2)]
    departure = site.assembly.roles[devices[0].socket[0]].machine.parts.client_departure
    assert not scale_in(site.assembly)
    while not departure.is_closed:
        site.step()
    late = devices[-1]
    if late.socket:
        late.say(SubscribePacket(1, (TopicRequest("air"),)))
    site.wait(3)
    assert any(type(one) is SubackPacket for one in late.came) == bool(late.socket)
    assert len(site.assembly.connection_points()) == 1 + bool(late.socket)


@pytest.mark.parametrize("seed", range(6))
def test_a_persistent_subscriber_moves_and_misses_no_qos_0_message(seed):
    site = Site(seed)
    screens = [site.device("screen", "air", slot=1, **PERSISTENT)]
    site.device("publisher", slot=1)

    def reconnect():
        if screens[-1].socket is None:
            screens.append(site.device("screen", **PERSISTENT))

    sent = publish_while_scaling_in(site, between=reconnect)
    assert len(site.assembly.connection_points()) == 1
    assert [one for screen in screens for one in screen.messages()] == sent


@simulated
async def test_an_sdk_subscriber_that_does_not_move_keeps_its_connection_point():
    config = Config(layers=Layers(connection_points=2), transitions=Transitions(move_clients_ms=2000))
    async with LocalCluster(config=config) as local:
        clients = [await local.connect(reconnect=False, connection_point=slot) for slot in range(2)]
        streams = [await one.subscribe("n >= 0") for one in clients]
        assert not scale_in(local._assembly)
        await asyncio.sleep(5)
        await clients[0].publish({"n": 1})
        assert [(await anext(one)).attributes for one in streams] == 2 * [{"n": 1}]
        assert "would miss messages" in scale_in(local._assembly)


def replaying_subscriber(site, monkeypatch):
    """Return a plain TCP subscriber that cannot move until the patch is undone, and its connection point's parts."""
    screen = site.device("screen", "air", slot=1)
    site.wait(1)
    peer, number = screen.socket
    site.assembly.feed(peer, ClientPassable(number))
    monkeypatch.setattr(client_moves, "is_live", lambda _: False)
    return screen, site.assembly.roles[peer].machine.parts


def test_a_subscriber_that_was_overdue_is_reported_until_it_can_move(monkeypatch):
    site = Site()
    _, parts = replaying_subscriber(site, monkeypatch)
    assert not scale_in(site.assembly)
    site.wait(25)
    assert site.assembly.coordinator.operation(1).state == "aborted"
    assert parts.client_moves.gauges()["fixed_clients"] == 1
    monkeypatch.undo()
    site.wait(11)
    assert parts.client_moves.gauges()["fixed_clients"] == 0


@pytest.mark.parametrize("is_stalled", [True, False])
def test_an_overdue_subscriber_is_drained_only_if_it_has_stopped_reading(monkeypatch, is_stalled):
    site = Site()
    screen, parts = replaying_subscriber(site, monkeypatch)
    number = screen.socket[1]
    assert not scale_in(site.assembly)
    for second in range(20):
        if not (is_stalled and second):  # the buffer of a reading client fills again and again
            parts.connections.full(number, True)
        site.wait(1)
    assert (parts.table.connections[number].suspended_ms is not None) == is_stalled
    assert site.assembly.coordinator.operation(1).state == ("running" if is_stalled else "aborted")


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_forwarded_subscriber_without_expiry_aborts_the_scale_in(is_resumed):
    site = Site()
    site.device("screen", *["air"] * is_resumed, slot=0, **PERSISTENT)
    site.wait(1)
    screen = site.device("screen", *["air"] * (not is_resumed), slot=1, clean_start=False)
    site.wait(0.2)
    assert site.assembly.roles[screen.socket[0]].machine._forwarded.homes
    assert publish_while_scaling_in(site, 5) == screen.messages()
    assert site.assembly.coordinator.operation(1).state == "aborted"
