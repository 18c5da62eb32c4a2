"""The shortcuts for a device's usual subscription give the same results as the general code."""

import re

import pytest

from cluster.connection_point.filters import filter_task
from cluster.connection_point.filters.filter_task import FilterTask
from cluster.connection_point.subscribing.subscription_intake import SubscriptionIntake
from cluster.errors import FilterError
from cluster.language import FilterLimits
from cluster.language.normalise import Work
from cluster.mqtt import subscription_text
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import NO_PROPERTIES, Properties, PublishPacket, SubackPacket, SubscribePacket, TopicRequest
from cluster.mqtt.subscribing import MqttSubscription, Subscribing, _Carried, subscribe_frame, without_carried
from cluster.mqtt.subscription_text import read_subscription
from cluster.users import permission
from cluster.users.document import Limits, Role
from cluster.users.permission import Permission
from tests.support.mqtt.many_devices import Fleet

TOPICS = [
    *("devices/d1/set", "devices/d1", "devices/d2/set", "devices/d1/x/set", "all", "/", "a b", "ñ", 'a"b', "a\\b"),
    *("a(b)", "a) or (b", "now then", "kittiwake/d1", "kittiwake", "where", "where/x > 1/all", "all?x > 1", "$own"),
    *("$share/g/all", "devices/d1/#", "devices/+/set", "#"),
]
RECEIVE = [
    *("all", "none", 'topic == "devices/{user}/set"', 'topic matches "devices/{user}/#" or topic == "all"'),
    *('topic matches "devices/+/set/#"', 'topic != "all"', 'not topic starts_with "devices/"', "not exists topic"),
    *('topic == "all" and x > 1', 'topic == "all" or x > 1', 'lower(topic) == "all"', 'topic >= "b"'),
    'topic == "all" and near(lat, lon, 40, -3, 100)',
]


def frame_text(topic, *, is_persistent):
    options = TopicRequest(topic, 1)
    subscription = MqttSubscription(0, read_subscription(topic, NO_PROPERTIES), options)
    return subscribe_frame(subscription, _Carried(options, 0, ()) if is_persistent else None).filter


def device(receive, **limits):
    return Permission("d1", "device", Role(receive=receive, limits=Limits(**limits)))


@pytest.mark.parametrize("where", ["where", "devices", ""])
@pytest.mark.parametrize("properties", [NO_PROPERTIES, Properties(user_property=(("$where", "x > 1"),))])
def test_a_topic_is_read_as_without_the_shortcut(where, properties, monkeypatch):
    def read(topic):
        try:
            return read_subscription(topic, properties, where=where)
        except FilterError as error:
            return str(error)

    short = list(map(read, TOPICS))
    monkeypatch.setattr(subscription_text, "_ONE_TOPIC", re.compile("(?!)"))
    assert short == list(map(read, TOPICS))


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("receive", RECEIVE)
def test_the_matchers_get_the_same_filter_as_without_the_shortcuts(receive, is_persistent, monkeypatch):
    def results():
        texts = [frame_text(topic, is_persistent=is_persistent) for topic in TOPICS]
        parsed = [FilterTask(text, device(receive), FilterLimits()).run() for text in texts]
        return [(one.filter, one.normal_form, one.error and one.error.reason) for one in parsed]

    short = results()
    monkeypatch.setattr(permission, "FEW_CLAUSES", 0)
    monkeypatch.setattr(filter_task, "without_carried", lambda filter, _: filter)
    assert short == results()


@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_devices_own_topic_needs_no_normalising(is_persistent):
    task = FilterTask(frame_text(TOPICS[0], is_persistent=is_persistent), device(RECEIVE[3]), FilterLimits())
    before = Work.merges
    assert task.run().normal_form
    assert Work.merges == before


def test_the_embedded_subscription_counts_towards_the_size_of_a_filter():
    text = frame_text("all", is_persistent=True)
    assert without_carried(text, FilterLimits(text_bytes=len(text))) == 'topic == "all"'
    assert FilterTask(text, device("all"), FilterLimits(text_bytes=len(text) - 1)).run().error.limit == len(text) - 1


def test_a_rounds_subscribe_packets_are_all_parsed_before_any_is_opened(monkeypatch):
    fleet, steps = Fleet(3), []
    for owner in Subscribing, SubscriptionIntake:
        monkeypatch.setattr(
            owner, "subscribe", lambda *all, run=owner.subscribe: steps.append(type(all[0])) or run(*all)
        )
    fleet.send({number: SubscribePacket(1, (TopicRequest(f"a/{number}"),)) for number in (1, 2, 3)})
    assert steps == [Subscribing] * 3 + [SubscriptionIntake] * 3
    fleet.settle()
    assert all(fleet.got(number, SubackPacket) for number in (1, 2, 3))


def test_a_client_receives_what_it_publishes_right_after_subscribing():
    fleet = Fleet(1)
    fleet.send({1: encode(SubscribePacket(1, (TopicRequest("a"),)), 5) + encode(PublishPacket("a", b"1"), 5)})
    fleet.settle()
    assert [packet.payload for packet in fleet.got(1)] == [b"1"]
