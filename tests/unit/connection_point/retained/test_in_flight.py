"""A new subscriber gets a key's values in order, even if they are published while its search runs."""

import asyncio

import pytest

from cluster.config import Config, Layers, Timing
from cluster.connection_point.retained.in_flight import InFlight
from cluster.connection_point.retained.initial import WAIT_MS, Initial
from cluster.connection_point.retained.searches import Searches
from cluster.connection_point.routing.forwarder import Forwarder
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, Peer, RetainedPublication, Send
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.testing import LocalCluster
from tests.support.cluster.crashes import crash_peer
from tests.support.cluster.faults import crash, crash_slice, machine_of
from tests.support.conversation import simulated
from tests.support.mqtt.many_devices import Fleet
from tests.support.waiting import until
from tests.unit.connection_point.retained.support import take

SUBSCRIBE = SubscribePacket(1, (TopicRequest("t", 0),))
ORIGIN = ("sensor", 7)


@pytest.mark.parametrize("is_first_retained", [True, False])
@pytest.mark.parametrize("steps", range(8))
def test_a_retained_message_does_not_overtake_an_earlier_one(steps, is_first_retained):
    fleet = Fleet(2)
    fleet.send({1: SUBSCRIBE})
    for _ in range(steps):
        fleet.step()
    fleet.send({2: PublishPacket("t", b"1", 0, is_first_retained)})
    fleet.send({2: PublishPacket("t", b"2", 0, True)})
    fleet.wait(200)
    assert [one.payload for one in fleet.got(1)] in ([b"1", b"2"], [b"2"])


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("leaves", [False, True])
@pytest.mark.parametrize("is_live_copy_lost", [False, True])
def test_a_message_published_during_the_search_is_flagged_only_if_it_comes_from_the_store(
    monkeypatch, qos, leaves, is_live_copy_lost
):
    """Without the retain flag, a stored message would look like a live message that is out of order."""
    fleet, searches = Fleet(2), []
    with monkeypatch.context() as patch:
        patch.setattr(Searches, "ask_more", lambda self, *_: searches.append(self))
        fleet.send({1: SubscribePacket(1, (TopicRequest("t", qos),))})
        fleet.wait(200)
    if is_live_copy_lost:
        monkeypatch.setattr(Forwarder, "publish", lambda *_: None)
    published = encode(PublishPacket("t", b"1", qos, True, packet_id=qos), 5)
    searches[0].restart()
    fleet.send({2: published + encode(DisconnectPacket(), 5) * leaves})
    fleet.wait(WAIT_MS + 200)
    assert [(one.payload, one.retain) for one in fleet.got(1)] == [(b"1", is_live_copy_lost)]


def test_the_message_of_a_publisher_that_has_left_at_once_is_not_delayed():
    fleet = Fleet(2)
    fleet.send({2: PublishPacket("t", b"1", 0, True)})
    fleet.send({2: DisconnectPacket()})
    fleet.send({1: SUBSCRIBE})
    fleet.wait(200)
    assert [one.payload for one in fleet.got(1)] == [b"1"]


def test_a_search_overtakes_a_publisher_that_keeps_more_than_a_page_in_flight():
    fleet = Fleet(2)
    fleet.send({1: SubscribePacket(1, (TopicRequest("t/+", 0),))})
    sent = []
    while not fleet.got(1) and len(sent) < 40 * 300:
        batch = [str(number).encode() for number in range(len(sent), len(sent) + 300)]
        fleet.send({2: b"".join(encode(PublishPacket(f"t/{one.decode()}", one, 0, True), 5) for one in batch)})
        sent += batch
        for _ in range(4):
            fleet.step()
    assert fleet.got(1)
    fleet.wait(200)
    assert [one.payload for one in fleet.got(1)] == sent


def searching_after(after):
    initial = Initial(1, b"")
    initial.upto = after
    initial.ask([0, 1])
    return initial


def test_a_search_stops_waiting_for_a_connection_point_whose_pages_have_waited_long_enough():
    initial = searching_after(after := (*ORIGIN, 256))
    initial.parts[0].waited_ms = WAIT_MS
    assert [initial.wait_after(part) for part in initial.parts.values()] == [None, after]
    initial.ask([0, 1])  # as after a recovery
    assert initial.wait_after(initial.parts[0]) == after


def test_a_search_waits_for_a_live_publisher_only_if_its_results_are_needed():
    initial = searching_after(after := (*ORIGIN, 256))
    initial.came_live(ORIGIN, 200)
    assert initial.wait_after(initial.parts[0]) == (*ORIGIN, 1 << 63)
    initial.live_has_gaps = True
    assert initial.wait_after(initial.parts[0]) == after


def test_a_lost_machine_is_noticed_before_its_publications_count_as_delivered():
    assert max(Timing().machine_lost_ms, Timing().role_lost_ms) < WAIT_MS


async def search_until_it_finds_a_value_in_flight(cluster, patch):
    """Reach the race, and then give the search time to overtake the live copy."""
    includes, answers = InFlight.includes, []
    patch.setattr(InFlight, "includes", lambda *given: answers.append(includes(*given)) or answers[-1])
    machine_of(cluster, Peer(CONNECTION_POINT, 0)).parts.retained.searches.restart()
    await until(lambda: any(answers))
    await asyncio.sleep(0.2)


@pytest.mark.parametrize("layer", [MATCHER, EXIT_POINT])
@simulated
async def test_values_that_a_crashed_slice_has_lost_arrive_in_order(monkeypatch, layer):
    async with LocalCluster() as cluster, cluster.connect("wall") as wall, cluster.connect("door") as door:
        assembly = cluster._assembly
        with monkeypatch.context() as patch:
            patch.setattr(Searches, "ask_more", lambda *_: False)  # as for a slow reader
            subscription = await wall.subscribe("n > 0", initial="valid")
        with monkeypatch.context() as patch:
            patch.setattr(assembly, "instruct", lambda peer, instructions: [] if peer.layer == layer else instructions)
            publishing = [asyncio.ensure_future(door.publish({"n": n}, valid_for=600, key="door")) for n in (1, 2)]
            await asyncio.sleep(0.1)
            await search_until_it_finds_a_value_in_flight(cluster, patch)
            assert not any(one.done() for one in publishing)
        crash_peer(assembly, Peer(layer, 0))
        await asyncio.gather(*publishing)
        assert [n for n, _ in await take(subscription, 2)] == [1, 2]


@simulated
async def test_the_value_of_another_publisher_does_not_overtake_a_queued_one(monkeypatch):
    """This happens when a key of a divided condition moves, because each part is a publisher."""
    async with (
        LocalCluster(config=Config(layers=Layers(connection_points=2))) as cluster,
        cluster.connect("wall", connection_point=0) as wall,
        cluster.connect("old", connection_point=0) as old,
        cluster.connect("new", connection_point=1) as new,
    ):
        assembly, home, held = cluster._assembly, Peer(CONNECTION_POINT, 0), []

        def hold_deliveries(peer, instructions):
            late = [one for one in instructions if peer.layer == EXIT_POINT and type(one) is Send and one.peer == home]
            held.extend((peer, one) for one in late)
            return [one for one in instructions if one not in late]

        with monkeypatch.context() as patch:
            patch.setattr(Searches, "ask_more", lambda *_: False)  # as for a slow reader
            subscription = await wall.subscribe("n > 0", initial="valid")
            await old.publish({"n": 1}, valid_for=600, key="door")
        with monkeypatch.context() as patch:
            patch.setattr(assembly, "instruct", hold_deliveries)
            publishing = asyncio.ensure_future(new.publish({"n": 2}, valid_for=600, key="door"))
            await asyncio.sleep(0.1)
            await search_until_it_finds_a_value_in_flight(cluster, patch)
        assert held
        for one in held:
            assembly.perform(*one)
        await publishing
        assert await take(subscription, 2) == [(1, False), (2, False)]


@pytest.mark.parametrize("crashes", [False, True])
@simulated
async def test_older_values_that_arrive_late_are_dropped_and_other_publications_are_not(monkeypatch, crashes):
    home = Peer(CONNECTION_POINT, 0)
    async with LocalCluster() as cluster, cluster.connect("wall", durable=True) as wall, cluster.connect() as door:
        with monkeypatch.context() as patch:
            patch.setattr(Searches, "ask_more", lambda *_: False)  # as for a slow reader
            subscription = await wall.subscribe("n > 0", initial="valid")
            publishing = []
            patch.setattr(Forwarder, "publish", lambda *_: None)
            for n in (1, 2, 3, 4):
                retained = {} if n == 2 else {"valid_for": 600, "key": "door"}
                publishing.append(asyncio.ensure_future(door.publish({"n": n}, **retained)))
                await asyncio.sleep(0.1)
        with monkeypatch.context() as patch:
            patch.setattr(Forwarder, "publish", lambda *_: None)
            if crashes:
                crash(cluster, home)
            else:
                machine_of(cluster, home).parts.retained.searches.restart()
            assert await take(subscription, 1) == [(4, True)]
        crash_slice(cluster, Peer(MATCHER, 0))  # the recovery sends the live copies
        await asyncio.gather(*publishing, door.publish({"n": 5}))
        assert await take(subscription, 2) == [(2, False), (5, False)]


@simulated
async def test_older_values_are_dropped_although_the_newest_value_of_their_frame_is_refused(monkeypatch):
    users = {"roles": {"door": {"publish": "n != 3", "receive": "all"}}, "users": {"door": {"role": "door"}}}
    async with LocalCluster(users=users) as cluster, cluster.connect(user="door") as door:
        with monkeypatch.context() as patch:
            patch.setattr(Forwarder, "publish", lambda *_: None)
            publishing = [asyncio.ensure_future(door.publish({"n": n}, valid_for=600, key="door")) for n in (1, 2, 3)]
            await asyncio.sleep(0.1)
            subscription = await door.subscribe("n > 0", initial="valid")
            assert await take(subscription, 1) == [(2, True)]
        crash_slice(cluster, Peer(MATCHER, 0))  # the recovery sends the live copies
        await asyncio.gather(*publishing, door.publish({"n": 4}), return_exceptions=True)
        assert await take(subscription, 1) == [(4, False)]


def waiting_for(sequence, key="door"):
    """Return a tracker with the sequences 1 to 5 in flight, and the list to which the delayed action appends."""
    in_flight, calls = InFlight(), []
    in_flight.add(1, ORIGIN, 1, 5, now_ms=100)
    found = RetainedPublication(*ORIGIN, sequence, 0, None, None, False, b"\x80", key)
    in_flight.when_delivered([found], lambda: calls.append(sequence))
    return in_flight, calls


def test_a_page_waits_only_for_its_own_keyed_publications():
    assert waiting_for(3, key="")[1] == [3]
    in_flight, calls = waiting_for(3)
    in_flight.delivered(1, 2)
    in_flight.add(1, ORIGIN, 6, 9, now_ms=110)
    assert calls == []
    in_flight.delivered(1, 3)
    assert calls == [3]


def test_a_page_waits_for_the_acknowledgement_on_the_new_connection():
    in_flight, calls = waiting_for(3)
    in_flight.add(2, ORIGIN, 1, 4, now_ms=110)
    in_flight.delivered(2, 4)
    assert calls == [3]


def test_a_withheld_acknowledgement_delays_a_page_for_a_limited_time():
    in_flight, calls = waiting_for(3)
    in_flight.tick(100 + WAIT_MS - 1)
    assert calls == []
    in_flight.tick(100 + WAIT_MS)
    assert calls == [3]
    assert not any((in_flight._by_origin, in_flight._by_connection, in_flight._batches))
