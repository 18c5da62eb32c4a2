"""A member leaves a `$share` group, and its unacknowledged and unsent messages pass to the other members."""

import json

import msgspec
import pytest

from cluster.config import Flow, MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.connection_point.hand_back.takers import Takers
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER, OperatorRequest, Peer
from cluster.mqtt.packets import (
    DisconnectPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    TopicRequest,
    UnsubscribePacket,
)
from cluster.mqtt.reasons import Reason
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from tests.support.mqtt.site import ROLES, SECRETS, Firmware, Site

GROUP, COUNT, WINDOW = "$share/g/work/#", 60, 5
EVERYTHING = list(range(COUNT))
HOME = Peer(CONNECTION_POINT, 1)
"""The connection point of the member that leaves."""


class Member(Firmware):
    """Has subscribed to a group, and acknowledges its messages only if it `works`."""

    def __init__(self, site, name, slot, *, works=True, expiry_s=0, topics=GROUP, qos=2, where="", **login):
        self.works, self.received = works, []
        properties = Properties(session_expiry_interval=expiry_s, receive_maximum=WINDOW)
        super().__init__(site, site.login(name, **{"clean_start": not expiry_s} | login, properties=properties), slot)
        filtered = Properties(user_property=(("$where", where),) if where else ())
        self.say(*[SubscribePacket(1, (TopicRequest(topics, qos),), filtered)] * bool(topics))

    def receive(self, data):
        for packet in self._reader.feed(data):
            if isinstance(packet, PublishPacket):
                self.received.append(packet)
                if self.works and packet.qos:
                    self._send((PubackPacket if packet.qos == 1 else PubrecPacket)(packet.packet_id))
            elif isinstance(packet, PubrelPacket):
                self._send(PubcompPacket(packet.packet_id))

    @property
    def numbers(self):
        return [json.loads(one.payload)["n"] for one in self.received]


def send(site, qos=1, numbers=EVERYTHING):
    """Let a new device send these messages when the simulation next runs."""
    sensor = site.device(f"sensor {len(site.clients)}")
    for n in numbers:
        payload = json.dumps({"n": n, "owner": ("acme", "bolt", "city")[n % 3]}).encode()
        sensor._send(PublishPacket(f"work/{n % 10}", payload, qos, packet_id=n + 1 if qos else 0))


def publish(site, qos=1, numbers=EVERYTHING):
    send(site, qos, numbers)
    site.wait(1)


def deleted(site):
    counters = [site.assembly.roles[peer].machine.counters for peer in site.assembly.connection_points()]
    return sum(count for own in counters for name, count in own.items() if name.startswith("unread_"))


def delete(site, member):
    arguments = {"action": "delete", "client_id": member.login.client_id}
    site.assembly.request(OperatorRequest("end_clients", msgspec.json.encode(arguments)))


def start_clean(site, member, slot, expiry_s=0):
    Member(site, member.login.client_id, slot, topics="", expiry_s=expiry_s, clean_start=True)


ENDINGS = {
    "socket closes": lambda _, member: member.drop(),
    "disconnects": lambda _, member: member.say(DisconnectPacket()),
    "unsubscribes": lambda _, member: member.say(UnsubscribePacket(2, (GROUP,))),
    "clean start here": lambda site, member: start_clean(site, member, 1),
    "clean start elsewhere": lambda site, member: start_clean(site, member, 0),
    "clean start of a persistent session": lambda site, member: start_clean(site, member, 1, expiry_s=60),
    "deleted": delete,
}


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("expiry_s", [0, 2])
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_other_member_gets_all_but_the_qos_2_messages_that_were_sent(ending, expiry_s, qos):
    site = Site()
    other, leaver = Member(site, "other", 0), Member(site, "leaver", 1, works=False, expiry_s=expiry_s)
    publish(site, qos)
    assert len(leaver.received) == WINDOW
    ENDINGS[ending](site, leaver)
    site.wait(6)
    assert len(leaver.received) == WINDOW
    assert sorted(other.numbers + leaver.numbers * (qos == 2)) == EVERYTHING
    assert deleted(site) <= WINDOW * (qos == 2)


@pytest.mark.parametrize("expiry_s", [0, 2])
@pytest.mark.parametrize(("qos", "answer"), [(1, PubackPacket), (2, PubrecPacket)])
@pytest.mark.parametrize("reason", [Reason.SUCCESS, Reason.UNSPECIFIED_ERROR])
def test_a_message_that_was_acknowledged_or_refused_goes_to_nobody_else(reason, qos, answer, expiry_s):
    site = Site()
    other, leaver = Member(site, "other", 0), Member(site, "leaver", 1, works=False, expiry_s=expiry_s)
    publish(site, qos)
    leaver.say(answer(leaver.received[2].packet_id, reason))
    leaver.drop()
    site.wait(6)
    assert sorted(other.numbers + (leaver.numbers if qos == 2 else leaver.numbers[2:3])) == EVERYTHING


def test_a_persistent_member_keeps_its_messages_until_its_session_ends():
    site = Site()
    away = Member(site, "away", 1, works=False, expiry_s=10)
    away.drop()
    publish(site, qos=0)
    other = Member(site, "other", 0)
    site.wait(3)
    assert other.numbers == []
    site.wait(10)
    assert other.numbers == EVERYTHING


def test_only_the_messages_of_the_group_pass_on():
    site = Site()
    leaver = Member(site, "leaver", 1, works=False, where="n < 20")
    leaver.say(SubscribePacket(2, (TopicRequest("work/#", 1), TopicRequest("$share/second/work/1", 1))))
    publish(site)
    other, second = Member(site, "other", 0), Member(site, "second", 0, topics="$share/second/work/1")
    leaver.drop()
    site.wait(2)
    assert (other.numbers, second.numbers) == (EVERYTHING[:20], EVERYTHING[1::10])


@pytest.mark.parametrize("expiry_s", [0, 2])
def test_without_another_member_the_messages_are_deleted_and_counted(expiry_s):
    site = Site()
    leaver = Member(site, "leaver", 1, works=False, expiry_s=expiry_s)
    publish(site)
    leaver.drop()
    site.wait(6)
    assert deleted(site) == COUNT
    late = Member(site, "late", 0)
    site.wait(2)
    assert late.numbers == []


def test_a_member_gets_only_what_its_filter_and_its_permission_match():
    site = Site(users=True)
    roles = {"operator": ROLES["operator"], "r": Role(receive='owner in ("{user}", "city")', share_within="role")}
    users = {"operator": User("operator", SECRETS), "acme": User("r", SECRETS), "bolt": User("r", SECRETS)}
    text = document.encode(UsersDocument(roles, users))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)
    leaver = Member(site, "leaver", 1, works=False, user="acme")
    publish(site)
    bolt, operator = Member(site, "bolt", 0, user="bolt", where="n < 30"), Member(site, "operator", 0)
    leaver.drop()
    site.wait(2)
    assert (bolt.numbers, operator.numbers, deleted(site)) == (EVERYTHING[2:30:3], [], 30)


def test_a_key_passes_to_the_member_that_gets_its_later_messages():
    site, topics = Site(), "$share/g per topic/work/#"
    leaver = Member(site, "leaver", 1, works=False, topics=topics)
    publish(site)
    others = [Member(site, name, slot, topics=topics) for name, slot in [("a", 0), ("b", 1), ("c", 0)]]
    leaver.drop()
    site.wait(2)
    publish(site, numbers=range(COUNT, COUNT + 10))
    assert sorted(n for one in others for n in one.numbers) == list(range(COUNT + 10))
    assert sum(len({packet.topic for packet in one.received}) for one in others) == 10


@pytest.mark.parametrize("filters", [[""], ["n < 1", "n >= 1"]])
def test_a_message_with_several_readings_passes_whole_unless_the_members_divide_it(filters):
    site = Site(mqtt=MqttSettings(payloads=[MqttPayload("work/split", split=True)]))
    leaver = Member(site, "leaver", 1, works=False)
    site.device("hub").say(PublishPacket("work/split", b'[{"n": 0}, {"n": 1}, {"n": 2}]', 1, packet_id=1))
    others = [Member(site, f"other {where}", 0, where=where) for where in filters]
    leaver.drop()
    site.wait(2)
    readings = [{"n": n} for n in range(3)]
    expected = [[readings]] if len(others) == 1 else [readings[:1], readings[1:]]
    assert [[json.loads(packet.payload) for packet in one.received] for one in others] == expected


def test_a_backlog_does_not_overflow_the_queue_of_the_member_that_takes_it():
    site, count = Site(flow=Flow(queue_messages=20)), 1500  # more than a clean session has in flight
    away = Member(site, "away", 1, works=False, expiry_s=3600)
    away.drop()
    publish(site, numbers=range(count))
    other = Member(site, "other", 0, works=False)
    delete(site, away)
    site.wait(10)
    other.works = True
    other.say(*(PubackPacket(one.packet_id) for one in other.received))
    site.run_until(lambda: len(other.received) == count)
    assert other.numbers == list(range(count))


def test_the_members_are_listed_less_often_while_none_has_space(monkeypatch):
    site, lists, list_members = Site(flow=Flow(queue_messages=20)), [], Takers.list_members
    monkeypatch.setattr(Takers, "list_members", lambda *given: lists.append(list_members(*given)))
    leaver = Member(site, "leaver", 1, works=False, expiry_s=3600)
    publish(site)
    Member(site, "stuck", 0, works=False, expiry_s=3600)
    delete(site, leaver)
    site.wait(10)
    lists.clear()
    site.wait(10)
    assert 0 < len(lists) <= 2 * 6  # two connection points, every 2 s


def run(site, steps):
    for _ in range(site.rng.randrange(steps)):
        site.step()


@pytest.mark.parametrize("seed", range(10))
def test_members_die_one_after_another_while_messages_are_on_their_way(seed):
    site = Site(seed)
    survivor = Member(site, "survivor", 0)
    mortals = [Member(site, f"mortal {n}", n % 2, works=False, expiry_s=n // 2) for n in range(4)]
    send(site)
    for one in mortals:
        run(site, 120)
        one.drop()
    site.wait(10)
    assert sorted(survivor.numbers) == EVERYTHING


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("layer", ["connection_points", "matchers", "exit_points"])
def test_a_member_dies_while_the_cluster_shrinks(layer, seed):
    site = Site(seed)
    survivor, leaver = Member(site, "survivor", 0), Member(site, "leaver", 1, works=False)
    send(site)
    run(site, 100)
    site.scale(**{layer: 1})
    run(site, 100)
    if leaver.socket is not None:
        leaver.drop()
    site.wait(30)
    assert sorted(survivor.numbers) == EVERYTHING
    assert (HOME in site.assembly.roles) is (layer != "connection_points")


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("victim", [HOME, Peer(CONNECTION_POINT, 0), Peer(MATCHER, 0), Peer(EXIT_POINT, 1)], ids=str)
def test_a_crash_during_the_hand_back_of_a_persistent_member_loses_nothing(victim, seed):
    site = Site(seed)
    leaver = Member(site, "leaver", 1, works=False, expiry_s=3600)
    publish(site)
    survivor = Member(site, "survivor", 0, expiry_s=3600)
    leaver._send(DisconnectPacket(properties=Properties(session_expiry_interval=0)))
    run(site, 60)
    site.crash(victim)
    site.wait(5)
    start_clean(site, leaver, 1)  # in case the crash has undone the end of its session
    returned = Member(site, "survivor", 0, expiry_s=3600)
    site.wait(5)
    assert {*survivor.numbers, *returned.numbers} == set(EVERYTHING)


def stall_disk(site, monkeypatch, peer):
    unsynced = site.assembly.unsynced
    monkeypatch.setattr(site.assembly, "unsynced", lambda: [one for one in unsynced() if one != peer])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("past", ["connected", "offline", "restored", "moved"])
def test_a_member_that_starts_clean_gets_nothing_twice_while_its_old_session_waits_for_the_disk(
    past, seed, monkeypatch
):
    site, home = Site(seed), HOME
    old = Member(site, "worker", 1, expiry_s=3600)
    if past != "connected":
        old.drop()
    if past == "restored":
        site.crash(HOME)
    elif past == "moved":
        site.scale(connection_points=1)
        site.wait(10)
        site.scale(connection_points=2)
        home = Peer(CONNECTION_POINT, 0)
    site.wait(3)
    stall_disk(site, monkeypatch, home)
    new = Member(site, "worker", 1 - home.slot)
    publish(site, qos=2)
    assert new.numbers == EVERYTHING
    monkeypatch.undo()
    site.wait(6)
    assert new.numbers == EVERYTHING
    assert deleted(site) == 0


@pytest.mark.parametrize("seed", range(3))
def test_a_member_that_subscribes_again_gets_nothing_twice_while_its_unsubscribe_waits_for_the_disk(seed, monkeypatch):
    site = Site(seed)
    member = Member(site, "worker", 1, expiry_s=3600)
    stall_disk(site, monkeypatch, HOME)
    member.say(UnsubscribePacket(2, (GROUP,)), SubscribePacket(3, (TopicRequest(GROUP, 2),)))
    publish(site, qos=2)
    monkeypatch.undo()
    site.wait(6)
    assert sorted(member.numbers) == EVERYTHING


def test_a_stop_passes_the_messages_of_a_clean_member_to_a_persistent_one():
    site = Site()
    Member(site, "away", 0, expiry_s=3600).drop()
    Member(site, "leaver", 1, works=False)
    publish(site)
    site.restart()
    site.wait(2)
    returned = Member(site, "away", 0, expiry_s=3600)
    site.wait(2)
    assert returned.numbers == EVERYTHING
