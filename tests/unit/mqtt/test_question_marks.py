"""A subscription with a `?` gets the topic as it is written, and also what the text after the `?` selects."""

import pytest
from msgspec.structs import replace

from cluster.config import MqttSettings
from cluster.mqtt.packets import PublishPacket, SubackPacket, UnsubscribePacket
from cluster.mqtt.reasons import Reason
from cluster.users.document import Role
from tests.support.mqtt.site import PERSISTENT, ROLES, Site


def publish(site, *topics, payload=b"1", retain=False):
    site.device("shop", slot=1).say(*(PublishPacket(topic, payload, retain=retain) for topic in topics))


def topics(device):
    return [topic for topic, _ in device.messages()]


@pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])
@pytest.mark.parametrize("retain", [False, True], ids=["live", "retained"])
def test_the_literal_topic_matches(session, retain):
    cases = {
        "shop/item?id=5": "shop/item?id=5",
        "+/item?id=6": "shop/item?id=6",
        "shop/list?page=2/#": "shop/list?page=2/a/b",
        "shop/+/item?id=7/+": "shop/a/item?id=7/b",
        "shop/find?a=b&": "shop/find?a=b&",
        "shop/find?q=/+": "shop/find?q=/tea",
        "shop/call?f(x)": "shop/call?f(x)",
        "shop/what?tea or coffee": "shop/what?tea or coffee",
        "?id=5": "?id=5",
    }
    site = Site()
    readers = {} if retain else {text: site.device(f"r{at}", text, **session) for at, text in enumerate(cases)}
    publish(site, *cases.values(), "shop/item", "shop/item?id=55", retain=retain)
    readers = readers or {text: site.device(f"r{at}", text, **session) for at, text in enumerate(cases)}
    site.wait(1)
    assert {text: topics(one) for text, one in readers.items()} == {text: [one] for text, one in cases.items()}


@pytest.mark.parametrize(
    ("setting", "expected"),
    [({}, ["item", "item?id=5"]), ({"filter_suffix": True}, ["item"]), ({"filter_suffix": False}, ["item?id=5"])],
)
@pytest.mark.parametrize("prefix", ["", "$share/workers/"])
def test_the_setting_chooses_the_meanings(setting, expected, prefix):
    site = Site(mqtt=MqttSettings(**setting))
    reader = site.device("reader", prefix + "item?id=5")
    publish(site, "item", payload=b'{"id":4}')
    publish(site, "item", payload=b'{"id":5}')
    publish(site, "item?id=5")
    assert topics(reader) == expected


def test_another_filter_applies_to_both_meanings():
    site = Site()
    reader = site.device("reader", "where/n > 1/item?id=5")
    for payload in (b'{"id":5,"n":1}', b'{"id":5,"n":2}'):
        publish(site, "item", "item?id=5", payload=payload)
    assert reader.messages() == [(f"where/n > 1/{topic}", '{"id":5,"n":2}') for topic in ("item", "item?id=5")]


def test_the_permission_applies_to_the_literal_topic(monkeypatch):
    monkeypatch.setitem(ROLES, "customer", Role({}, "none", 'topic starts_with "trucks/"'))
    site = Site(users=True)
    publish(site, "trucks/a?id=5", "vans/a?id=5", retain=True)
    reader = site.device("reader", "+/a?id=5", user="customer")
    publish(site, "trucks/a?id=5", "vans/a?id=5")
    assert topics(reader) == ["trucks/a?id=5"] * 2


def suback_of(text):
    (suback,) = (one for one in Site().device("reader", text).came if isinstance(one, SubackPacket))
    return suback


@pytest.mark.parametrize("suffix", ["no2 > 40 and", "no2 >> 40", "no2>>40", "room == ", "a=1=2 or", "* then"])
def test_a_mistyped_filter_is_refused(suffix):
    assert suback_of(f"air/28?{suffix}").reasons == (Reason.TOPIC_FILTER_INVALID,)


def test_a_suffix_that_is_only_part_of_the_topic_is_explained_in_the_suback():
    assert "treated as a plain topic" in suback_of("shop/find?a=b&").properties.reason_string


def test_unsubscribing_from_a_topic_spares_the_same_topic_with_a_question_mark():
    site = Site()
    reader = site.device("reader", "item", "item?id=5")
    reader.say(UnsubscribePacket(2, ("item",)))
    publish(site, "item", "item?id=5")
    assert topics(reader) == ["item?id=5"]


def test_a_session_from_before_the_setting_gets_the_literal_topic_once_it_subscribes_again():
    site = Site(mqtt=MqttSettings(filter_suffix=True))
    site.device("reader", "item?id=5", **PERSISTENT)
    site.assembly._config = replace(site.assembly._config, mqtt=MqttSettings())
    site.restart()
    reader = site.device("reader", "item?id=5", **PERSISTENT)
    site.wait(1)
    publish(site, "item?id=5")
    assert topics(reader) == ["item?id=5"]


def test_a_long_filter_still_fits():
    site = Site()
    reader = site.device("reader", f"t?n == 1500 or text == '{'x' * 6000}'")
    publish(site, "t", payload=b'{"n":1500}')
    assert topics(reader) == ["t"]
