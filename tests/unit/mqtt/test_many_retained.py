"""Many subscriptions beside many retained messages: all are served without a timer or further traffic."""

import sys
from collections import Counter
from itertools import groupby

import pytest

from cluster.config import Flow
from cluster.connection_point.delivery.initial_delivery import SERVED_AT_ONCE
from cluster.connection_point.filters.filter_task import FilterTask
from cluster.connection_point.retained import search
from cluster.connection_point.retained.initial import Initial
from cluster.helpers import fast_paths
from cluster.language import FilterLimits
from cluster.matcher.machine import Matcher
from cluster.messages import ClientConnected
from cluster.mqtt.delivering import Delivering
from cluster.mqtt.packets import (
    ConnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.users.document import Limits, Role
from cluster.users.permission import Permission
from tests.support.mqtt.many_devices import Fleet

SERVER = 9


def retain(fleet, topics, payload=b"1", **properties):
    for topic in topics:
        fleet.send({1: PublishPacket(topic, payload, 0, True, properties=Properties(**properties))})
    fleet.settle()


def subscribe(fleet, topics, expiry_s=0, qos=0):
    """Connect the client SERVER, subscribe, and return the retained messages that it receives."""
    fleet.assembly.feed(fleet.peer, ClientConnected(SERVER, protocol="mqtt"))
    login = ConnectPacket(version=5, client_id="server", properties=Properties(session_expiry_interval=expiry_s))
    fleet.send({SERVER: login})
    fleet.settle()
    fleet.send({SERVER: SubscribePacket(1, tuple(TopicRequest(topic, qos) for topic in topics))})
    fleet.settle()
    return {packet.topic: packet.payload for packet in fleet.got(SERVER)}


@pytest.mark.parametrize("expiry_s", [0, 60])
@pytest.mark.parametrize("count", [17, 33, 200])
def test_a_live_message_follows_many_new_subscriptions_at_once(count, expiry_s):
    fleet = Fleet(1)
    assert subscribe(fleet, [f"house/{number}" for number in range(count)], expiry_s) == {}
    fleet.send({1: PublishPacket("house/0", b"smoke")})
    fleet.settle()
    assert [packet.payload for packet in fleet.got(SERVER)] == [b"smoke"]


@pytest.mark.parametrize("expiry_s", [0, 60])
def test_each_subscription_reads_only_its_own_retained_message(expiry_s, monkeypatch):
    fleet = Fleet(1)
    topics = [f"house/{number}/state" for number in range(300)]
    retain(fleet, topics)
    read, original = [], search.attributes_of
    monkeypatch.setattr(search, "attributes_of", lambda payload: read.append(payload) or original(payload))
    wanted = [*topics[:50], *(topic.replace("state", "+") for topic in topics[50:100])]
    assert subscribe(fleet, wanted, expiry_s) == dict.fromkeys(topics[:100], b"1")
    assert len(read) <= 100


def calls_during(action):
    """Count the calls of Python functions by name."""
    calls = Counter()

    def count(frame, event, _):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls


def test_a_plain_subscription_pays_nothing_for_groups_rules_and_terms():
    fleet = Fleet(1)
    topics = [f"house/{number}/state" for number in range(200)]
    retain(fleet, topics)
    calls = calls_during(lambda: subscribe(fleet, topics))
    assert len(fleet.got(SERVER)) == len(topics)
    assert calls["RetainedSearch.step"] == len(topics)
    assert not calls.keys() & {"Permission.group_scope", "walk", "extra_work", "_public_part"}
    assert calls.total() < 285 * len(topics)


def test_subscriptions_are_searched_in_batches_and_answered_in_order(monkeypatch):
    fleet = Fleet(1)
    topics = [f"house/{number}/state" for number in range(SERVED_AT_ONCE)]
    retain(fleet, topics[::-1])
    steps = []
    for owner, name in (search.RetainedSearch, "step"), (Initial, "take"), (Delivering, "notify_retained"):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *all, name=name, run=original: steps.append(name) or run(*all))
    assert list(subscribe(fleet, topics)) == topics
    assert [name for name, _ in groupby(steps)] == ["step", "take", "notify_retained"]


@pytest.mark.parametrize(("conjunctions", "normalised"), [(None, 1), (16, 2)])
def test_a_user_who_may_receive_all_normalises_again_only_for_a_lower_limit(conjunctions, normalised):
    permission = Permission("maria", "all", Role(receive="all", limits=Limits(conjunctions=conjunctions)))
    task = FilterTask('topic like "a/%"', permission, FilterLimits())
    assert calls_during(task.run)["normal_form"] == normalised
    wide = FilterTask(" or ".join(f"a{number} > 1" for number in range(17)), permission, FilterLimits())
    assert (wide.run().error is None) == (conjunctions is None)


def test_a_retained_message_with_a_long_expiry_replaces_the_old_one():
    fleet = Fleet(1)
    retain(fleet, ["a"], b"old")
    retain(fleet, ["a"], b"new", message_expiry_interval=2**32 - 1)
    assert subscribe(fleet, ["a"]) == {"a": b"new"}


def test_the_refusal_of_a_long_topic_filter_keeps_its_reason():
    fleet = Fleet(1)
    subscribe(fleet, [f"#?name == '{'x' * 9000}'"])
    assert "more than 8192" in fleet.got(SERVER, SubackPacket)[0].properties.reason_string


def test_a_long_subscribe_reaches_the_matchers_in_few_messages(monkeypatch):
    fleet = Fleet(1)
    sizes, original = [], Matcher._apply_changes
    monkeypatch.setattr(Matcher, "_apply_changes", lambda *all: sizes.append(len(all[2].changes)) or original(*all))
    subscribe(fleet, [f"house/{number}/state" for number in range(600)])
    assert sum(sizes) == 600
    assert len(sizes) <= 12


@pytest.mark.parametrize("qos", [0, 1])
def test_the_fast_encoder_builds_the_same_retained_messages(qos, monkeypatch):
    def received():
        fleet = Fleet(2)
        for number, payload in enumerate([b"ON", b"x" * 200, b"x" * 20_000, b"\xff", "ñ".encode()]):
            fleet.send({1: PublishPacket(f"a/{number}", payload, qos, True, packet_id=qos)})
        retain(fleet, ["b/x/1", "b/y/x/1", "$own"])
        retain(fleet, ["c"], content_type="text/plain")
        fleet.wait(50)
        for topics in [*(f"a/{number}" for number in range(5)), "a/0", "+/x/#", "$own", "c", "#", "where/*/b/#"]:
            request = TopicRequest(topics, 1)
            fleet.send({2: SubscribePacket(1, (request,), Properties(subscription_identifier=(7,)))})
            fleet.settle()
        return fleet.got(2)

    fast = received()
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert fast == received()
    assert [packet.retain for packet in fast] == [True] * 19


@pytest.mark.full
@pytest.mark.parametrize("option", ["", " shared"])
def test_a_rule_reports_more_keys_at_once_than_the_queue_holds(option):
    fleet = Fleet(1, Flow(queue_messages=100))
    subscribe(fleet, [f"where/* then show mean(x) every 1s per topic{option}/k/+"], qos=1)
    for number in range(1300):
        fleet.send({1: PublishPacket(f"k/{number}", b'{"x": 1}')})
        fleet.settle()
    fleet.wait(6000)
    acknowledged = 0
    while packets := fleet.got(SERVER)[acknowledged:]:
        acknowledged += len(packets)
        for packet in packets:
            fleet.send({SERVER: PubackPacket(packet.packet_id)})
        fleet.settle()
    assert len(fleet.got(SERVER)) == 1300
    assert fleet.gauges()["dropped"] == 0
