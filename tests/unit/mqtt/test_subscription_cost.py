"""What it costs to open and close a subscription. Work is counted, not timed."""

import pytest

from cluster.connection_point.retained.searches import Searches
from cluster.connection_point.subscribing.subscription_intake import SubscriptionIntake
from cluster.helpers import fast_paths
from cluster.language import text as language_text
from cluster.mqtt.packets import (
    Properties,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
)
from cluster.mqtt.reasons import Reason
from tests.support.mqtt.stepped_broker import Broker
from tests.unit.mqtt.cost_support import calls_of


def subscribe(*texts, where=""):
    properties = Properties(user_property=(("$where", where),) if where else ())
    return SubscribePacket(1, tuple(TopicRequest(text, 1) for text in texts), properties)


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or original(*given))
    return calls


@pytest.mark.parametrize("expiry_s", [0, 3600])
def test_the_cost_does_not_depend_on_the_other_subscriptions_of_the_client(expiry_s):
    def costs():
        packets = subscribe("door?open == true"), UnsubscribePacket(2, ("door",))
        return [calls_of(lambda one=one: broker.say(client, one)) for one in packets]

    broker = Broker()
    client = broker.login("hub", "home/0", expiry_s=expiry_s)
    few = costs()
    broker.say(client, subscribe(*(f"home/{number}" + "?n > 1" * (number % 2) for number in range(1, 200))))
    assert all(among_many <= 1.05 * among_few for among_few, among_many in zip(few, costs(), strict=True))
    assert [one.reasons for one in broker.got(client, UnsubackPacket)] == [(Reason.SUCCESS,)] * 2


def test_the_topic_ends_the_subscriptions_with_a_suffix_that_are_open():
    broker = Broker()
    broker.login("hub", "air?n > 1", "air?n > 2", "air?n > 3", "air?n > 1 and n < 0", "other?n > 1", expiry_s=60)
    client = broker.login("hub", expiry_s=60)
    broker.say(client, UnsubscribePacket(2, ("air?n > 2", "air", "air", "air?n > 3")))
    (reply,) = broker.got(client, UnsubackPacket)
    assert reply.reasons == (Reason.SUCCESS,) * 2 + (Reason.NO_SUBSCRIPTION_EXISTED,) * 2
    for topic in ("air", "other"):
        broker.say(0, PublishPacket(topic, b'{"n": 9}'))
    assert [one.topic for one in broker.got(client)] == ["other"]


def test_a_filter_is_parsed_once(monkeypatch):
    broker = Broker()
    client, parses = broker.login("hub"), count_calls(monkeypatch, language_text, "tokens_of")
    broker.say(client, subscribe("where/n > 1 and n < 5/air/#", "air/+/no2"))
    assert len(parses) == 1


def test_a_filter_that_is_parsed_once_has_the_same_form_and_limits(monkeypatch):
    def outcomes():
        changes.clear()
        broker = Broker()
        client = broker.login("hub")
        for filter in filters:
            for topics in ("#", "+/a_b", "air/+/no2/#", "air?m=5"):
                broker.say(client, subscribe(topics, where=filter))
        return broker.got(client, SubackPacket), [normal_form for *_, normal_form in changes]

    filters = [
        *("*", "n in (1, 2.0) or not s like 'a%'", "a + b > 1", "n > 1 and n < 0", "near(lat, lon, 1, 2, 30)"),
        *(" and ".join(f"a{at} > 1" for at in range(count)) for count in (63, 64)),
        *("not " * count + "n > 1" for count in (15, 16)),
        f's == "{"x" * 8180}"',
    ]
    changes = count_calls(monkeypatch, SubscriptionIntake, "_send_change")
    once = outcomes()
    assert {reason for one in once[0] for reason in one.reasons} == {Reason(1), Reason.TOPIC_FILTER_INVALID}
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert once == outcomes()


def test_only_a_broker_with_retained_messages_searches_them(monkeypatch):
    broker, searches = Broker(), count_calls(monkeypatch, Searches, "ask")
    client = broker.login("hub", "air/#", "air/#")
    assert not searches
    assert broker.gauges()["subscriptions"] == 2, "the repeated SUBSCRIBE has left no temporary subscription"
    broker.say(0, PublishPacket("air/1", b"1", retain=True))
    broker.say(client, subscribe("air/+"))
    assert len(searches) == 1
    assert [one.retain for one in broker.got(client)] == [False, True]
