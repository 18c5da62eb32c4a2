"""The window of unacknowledged messages to a subscriber: its size, and the line in the log when it is the limit."""

import pytest

from cluster.config import Flow, MqttSettings
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket, SubscribePacket, TopicRequest
from tests.support.mqtt.site import Site


def subscriber_with_backlog(site, count, **login):
    subscriber = site.device("telegraf", **login)
    subscriber.say(SubscribePacket(1, (TopicRequest("t", 1),)))
    site.device("fleet").say(b"".join(encode(PublishPacket("t", b"1", 1, packet_id=n + 1), 5) for n in range(count)))
    site.wait(1)
    return subscriber


def flush(subscriber):
    """Acknowledge all that has arrived, as Telegraf does after a write, and return the number of messages."""
    came, subscriber.came = subscriber.came, []
    answers = [encode(PubackPacket(one.packet_id), 4) for one in came if isinstance(one, PublishPacket)]
    subscriber.say(b"".join(answers))
    return len(answers)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("clean_start", [False, True])
@pytest.mark.parametrize(
    ("settings", "batches"),
    [({"in_flight_messages": 7}, [7, 7, 1]), ({}, [1000, 350]), ({"in_flight_messages": 1200}, [1200, 150])],
)
def test_a_subscriber_that_acknowledges_in_batches_gets_a_window_each_time(settings, batches, clean_start):
    site = Site(mqtt=MqttSettings(**settings))
    subscriber = subscriber_with_backlog(site, sum(batches), version=4, clean_start=clean_start)
    for batch in batches:
        assert flush(subscriber) == batch
        site.wait(1)
    assert site.log == []


@pytest.mark.full(after=1)
@pytest.mark.parametrize("clean_start", [False, True])
@pytest.mark.parametrize(
    ("receive_maximum", "window", "limit"),
    [(None, 3, "mqtt.in_flight_messages"), (9, 3, "mqtt.in_flight_messages"), (2, 2, "its Receive Maximum")],
)
def test_a_window_that_holds_messages_back_is_logged_once(receive_maximum, window, limit, clean_start):
    site, properties = Site(mqtt=MqttSettings(in_flight_messages=3)), Properties(receive_maximum=receive_maximum)
    subscriber = subscriber_with_backlog(site, 20, clean_start=clean_start, properties=properties)
    for _ in range(3):
        site.wait(10)
        assert flush(subscriber) == window
    assert site.log == [
        f"window full: client 'telegraf' from 127.0.0.1: messages wait until it acknowledges some of the {window} in "
        f"flight; the limits are {limit} ({window}) and flow.flight_bytes"
    ]


@pytest.mark.full
@pytest.mark.parametrize(("flight_bytes", "lines"), [(1 << 20, 0), (1, 1)])
def test_only_a_message_that_waits_is_logged_and_also_if_it_waits_for_bytes(flight_bytes, lines):
    site = Site(mqtt=MqttSettings(in_flight_messages=3), flow=Flow(flight_bytes=flight_bytes))
    subscriber_with_backlog(site, 3, version=4, clean_start=False)
    site.wait(20)
    assert len(site.log) == lines
