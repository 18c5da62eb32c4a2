"""The setting `time`, in each destination that sends a reading's time."""

import json
from unittest import mock

import pytest

from actors.services.sinks.messages import iso_time
from actors.services.sinks.sink import open_destination
from cluster.config.sinks import AppriseSink, KafkaSink, PostgresSink, Sink, WebhookSink
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, notification, query

TAKEN_S, ACCEPTED_S = 1_699_990_000, 1_700_000_000


@pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")
@pytest.mark.parametrize(("settings", "time_s"), [({}, TAKEN_S), ({"time": "accepted"}, ACCEPTED_S)])
@conversation
async def test_every_destination_gets_the_chosen_time(store_url, monkeypatch, settings, time_s):
    producer = mock.Mock(flush=lambda _: 0)
    monkeypatch.setattr("actors.services.sinks.kafka.Producer", lambda _: producer)
    async with Receiver() as receiver:
        destinations = {
            "webhook": WebhookSink(receiver.url, text="{time}"),
            "apprise": AppriseSink(f"json://127.0.0.1:{receiver.port}", text="{time}"),
            "postgres": PostgresSink("r", store_url),
            "kafka": KafkaSink("127.0.0.1:1", "t", key="{time}"),
        }
        for kind, own in destinations.items():
            async with open_destination("a", Sink("*", **settings, **{kind: own}), "s") as destination:
                await destination.write([notification(time_us=ACCEPTED_S * 10**6, **{"edge.time": TAKEN_S})])
    hook, message = (json.loads(one.body) for one in receiver.requests)
    record = producer.produce.call_args
    assert hook["text"] == message["message"] == record.args[2] == iso_time(time_s)
    assert hook["time"] == record.kwargs["timestamp"] / 1000 == time_s
    assert query(store_url, "SELECT extract(epoch FROM time) FROM r") == [(time_s,)]
