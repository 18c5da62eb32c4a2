"""Tests of the ways to put a content filter in an MQTT subscription, and of the messages then delivered."""

import pytest

from cluster import parse
from cluster.errors import FilterError
from cluster.language.printer import text_of
from cluster.mqtt.packets import NO_PROPERTIES, Properties
from cluster.mqtt.reasons import ViolationError
from cluster.mqtt.subscription_text import read_subscription
from cluster.mqtt.topics import check_topic_filter, topic_matches

AIR = '(topic == "air" or topic starts_with "air/")'
AIR_28 = 'topic == "air/28"'


@pytest.mark.parametrize(
    ("text", "topic_filter", "echo", "expected"),
    [
        ("air/#", "air/#", "", AIR),
        ("where/no2 > 40/air/#", "air/#", "where/no2 > 40/", f"{AIR} and no2 > 40"),
        ("where/a > 4 or b > 5/air/#", "air/#", "where/a > 4 or b > 5/", f"{AIR} and (a > 4 or b > 5)"),
        ("where/unit == 'µg%2Fm³'/air/#", "air/#", "where/unit == 'µg%2Fm³'/", f'{AIR} and unit == "µg/m³"'),
        ("where/name like 'Pza%25'/air/#", "air/#", "where/name like 'Pza%25'/", f'{AIR} and name like "Pza%"'),
        ("where/no2%20%3E%2040/air/#", "air/#", "where/no2%20%3E%2040/", f"{AIR} and no2 > 40"),
        ("where/near(lat, lon, 40.4, -3.7, 500)/#", "#", "where/near(lat, lon, 40.4, -3.7, 500)/",
         '(topic starts_with "$") is not true and near(lat, lon, 40.4, -3.7, 500)'),
        ("where/name == 'a?b'/air/28", "air/28", "where/name == 'a?b'/", f'{AIR_28} and name == "a?b"'),
        ("air/28?no2 > 40", "air/28", "", f"{AIR_28} and no2 > 40"),
        ("air/28?no2>40", "air/28", "", f"{AIR_28} and no2 > 40"),
        ("air/#?room=kitchen&no2>40", "air/#", "", f'{AIR} and room == "kitchen" and no2 > 40'),
        ("air/28?room = the kitchen & no2 >= 4.5", "air/28", "", f'{AIR_28} and room == "the kitchen" and no2 >= 4.5'),
        ("air/28?room=12&no2>40", "air/28", "", f'{AIR_28} and room in ("12", 12) and no2 > 40'),
        ("air/28?a=007&b=nan", "air/28", "", f'{AIR_28} and a == "007" and b == "nan"'),
        ("air/28?*", "air/28", "", AIR_28),
        ("where/no2 > 40/air/28?pm10 > 50", "air/28", "where/no2 > 40/", f"{AIR_28} and no2 > 40 and pm10 > 50"),
        ("where", "where", "", 'topic == "where"'),
        ("wherever/a", "wherever/a", "", 'topic == "wherever/a"'),
    ],
)  # fmt: skip
def test_spellings(text: str, topic_filter: str, echo: str, expected: str) -> None:
    found = read_subscription(text, NO_PROPERTIES)
    assert (found.text, found.topic_filter, found.echo, found.group) == (text, topic_filter, echo, "")
    assert parse(text_of(found.filter)) == parse(expected)


def test_the_user_property_counts_for_every_topic_filter() -> None:
    properties = Properties(user_property=(("a", "b"), ("$where", "no2 > 40")))
    for text in ("air/#", "air/28"):
        found = read_subscription(text, properties)
        assert found.echo == ""
        assert text_of(found.filter).endswith("and no2 > 40")


def test_clients_that_match_topics_again_find_an_echoed_one() -> None:
    """Home Assistant, Node-RED and Telegraf only pass on a message whose topic matches one of their topic filters."""
    text = "where/no2 > 40/air/#"
    check_topic_filter(text)
    found = read_subscription(text, NO_PROPERTIES)
    assert found.echo + "air/28" == "where/no2 > 40/air/28"
    assert topic_matches(text, found.echo + "air/28")


def test_shared_subscriptions() -> None:
    found = read_subscription("$share/team/where/no2 > 40/air/#", NO_PROPERTIES)
    assert (found.group, found.topic_filter, found.echo) == ("team", "air/#", "where/no2 > 40/")
    for wrong in ("$share/team", "$share//air", "$share/team/", "$share/te+m/air", "$share/#/air", "$share/"):
        with pytest.raises(ViolationError, match="GROUP/TOPICS"):
            read_subscription(wrong, NO_PROPERTIES)
    assert read_subscription("$shared/a", NO_PROPERTIES).group == ""


def test_a_prefix_that_real_topics_have_can_be_changed() -> None:
    assert read_subscription("where/a/b", NO_PROPERTIES, where="").topic_filter == "where/a/b"
    assert read_subscription("only/a > 1/b", NO_PROPERTIES, where="only").topic_filter == "b"
    assert read_subscription("what?/b", NO_PROPERTIES, behind_topics=False).topic_filter == "what?/b"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("where/no2 >/air/#", "expected a value"),
        ("where/no2 > 40", "has no topics"),
        ("where/no2 > 40/", "has no topics"),
        ("where/name like 'Pza%'/air/#", "is written %25 at position 14"),
        ("where/a > 5 and a < 3 and/#", "expected a predicate"),
        ("?no2 > 40", "needs topics before it"),
        ("air/#?", "a filter is missing"),
        ("air/#?room", "expected an operator"),
        ("air/28?a=b&", "another attribute"),
        ("air/28?a=b&&c>1", "another attribute"),
        ("air/28?a=b&c>x", "> needs a number"),
        ("air/28?a=b=c", "another attribute"),
        ("air/28?" + "a=b&" * 20_000 + "a=b", "more than 8192"),
        ("air/28?" + " " * 9000, "more than 8192"),
    ],
)
def test_a_filter_that_can_not_be_read_is_refused(text: str, complaint: str) -> None:
    with pytest.raises(FilterError) as caught:
        read_subscription(text, NO_PROPERTIES)
    assert complaint in str(caught.value)


def test_what_an_unsubscribe_ends() -> None:
    for text, ending in (
        ("air/28?no2 > 40", {"air/28?no2 > 40", "air/28"}),
        ("where/no2 > 40/air/#", {"where/no2 > 40/air/#"}),
        ("air/#", {"air/#"}),
    ):
        found = read_subscription(text, NO_PROPERTIES)
        assert ending == {found.text, found.without_suffix} - {""}
