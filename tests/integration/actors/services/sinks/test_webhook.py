"""Webhook and Apprise sinks between a real broker and a scripted receiver."""

import asyncio
import base64
import json
from functools import partial

import pytest
from aiohttp import web
from multidict import CIMultiDict
from standardwebhooks import Webhook

from actors.services.sinks import consumer
from actors.services.sinks.messages import render
from actors.services.sinks.sink import open_destination
from cluster.client import connect
from cluster.config.sinks import AppriseSink, Sink, WebhookSink
from cluster.errors import ConfigError
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.sinks import Receiver, letters, notification, numbered, publish, running
from tests.support.waiting import until

OUTPUT = {"path": "output", "segment_age_s": 0.05}


@pytest.fixture(autouse=True)
def quick_idle(monkeypatch):
    monkeypatch.setattr(consumer, "IDLE_S", 0.1)


def hook(receiver, filter="exists n", **settings):
    return {"filter": filter, "webhook": {"url": receiver.url, **settings}}


def test_retries_keep_the_order_and_the_id_and_are_signed(tmp_path):
    secrets = ["whsec_" + base64.b64encode(bytes([one]) * 32).decode() for one in (1, 2)]
    (tmp_path / "secret").write_text("\r\n".join(secrets))
    script = [503, 429, 200, 500]

    async def scenario():
        async with Receiver(lambda _: script.pop(0) if script else 200) as receiver:
            sinks = {"a": hook(receiver, secret_file=str(tmp_path / "secret"), headers={"X-Site": "7"})}
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
                await publish(broker, numbered(5))
                await until(lambda: sink.progress.delivered == 5)
                assert (sink.progress.state, sink.progress.failures) == ("running", 3)
        return receiver.requests

    requests = asyncio.run(scenario())
    assert [one.attributes["n"] for one in requests] == [0, 0, 0, 1, 1, 2, 3, 4]
    ids = [CIMultiDict(one.headers)["webhook-id"] for one in requests]  # an old multidict capitalises received names
    assert len(set(ids)) == 5
    for one, identity in zip(requests, ids, strict=True):
        assert one.headers["X-Site"] == "7"
        for secret in secrets:
            assert Webhook(secret).verify(one.body, one.headers)["id"] == identity


def test_a_dead_destination_delays_neither_publishers_nor_other_sinks(tmp_path):
    async def scenario():
        async with Receiver(lambda _: asyncio.Event().wait()) as dead, Receiver() as healthy:
            sinks = {"dead": hook(dead), "healthy": hook(healthy, "n >= 900")}
            limits = {"durable": {"queue_messages": 300}, "flow": {"queue_messages": 100}}
            async with (
                edge_broker(tmp_path, sinks=sinks, **limits) as broker,
                running(broker, "dead") as sink,
                running(broker, "healthy"),
            ):
                await publish(broker, numbered(1000))
                await until(lambda: len(healthy.accepted) == 100 and sink.progress.dropped == 700)
                assert healthy.numbers == list(range(900, 1000))
                assert sink.progress.lag_s > 0

    asyncio.run(scenario())


@pytest.mark.full
def test_an_outage_that_outlasts_the_queue_loses_nothing(tmp_path):
    async def scenario():
        async with Receiver(lambda _: 503) as receiver:
            settings = {"sinks": {"a": hook(receiver)}, "durable": {"queue_messages": 300}, "output": OUTPUT}
            async with edge_broker(tmp_path, **settings) as broker, running(broker, "a") as sink:
                for first in range(0, 600, 50):
                    await publish(broker, numbered(first, first + 50))
                await until(lambda: sink.progress.state == "retrying")
            async with edge_broker(tmp_path, **settings) as broker, running(broker, "a") as sink:
                await publish(broker, numbered(600, 1000))
                receiver.respond = lambda _: 200
                await publish(broker, numbered(1000, 1010))
                await until(lambda: receiver.accepted and receiver.accepted[-1].attributes["n"] == 1009)
                assert receiver.numbers == list(range(1010))
                assert sink.progress.dropped == 0

    asyncio.run(scenario())


def test_a_reconnection_repeats_nothing_that_the_sink_holds(tmp_path):
    async def scenario():
        async with (
            Receiver(lambda _: 503) as receiver,
            edge_broker(tmp_path, sinks={"a": hook(receiver)}) as broker,
            running(broker, "a") as sink,
            connect(broker.url) as sensor,
        ):
            await sensor.publish_many(numbered(5))
            await until(lambda: sink.progress.state == "retrying")
            await broker.admin.replace("connection_point", 0)
            await sensor.publish({"n": 5})
            await until(lambda: any(queue[-1].attributes["n"] == 5 for queue in sink._consumer._lanes.values()))
            receiver.respond = lambda _: 200
            await until(lambda: 5 in receiver.numbers)
            assert receiver.numbers == list(range(6))

    asyncio.run(scenario())


def test_per_sends_concurrently_and_in_order_for_each_value(tmp_path):
    async def scenario():
        released = asyncio.Event()

        async def respond(request):
            if request.attributes["truck"] == 0:
                await released.wait()
            return 200

        async with (
            Receiver(respond) as receiver,
            edge_broker(tmp_path, sinks={"a": hook(receiver, per="truck")}) as broker,
        ):
            async with running(broker, "a") as sink:
                await publish(broker, [{"n": n, "truck": n % 4} for n in range(40)])
                await until(lambda: sink.progress.delivered == 30)
            released.set()
            async with running(broker, "a"):
                await until(lambda: len(set(receiver.numbers)) == 40)
        for truck in range(4):
            assert list(dict.fromkeys(n for n in receiver.numbers if n % 4 == truck)) == list(range(truck, 40, 4))

    asyncio.run(scenario())


def test_refused_and_abandoned_notifications_become_dead_letters(tmp_path):
    def respond(request):
        return {1: web.Response(status=422, text="bad\ntruck"), 2: 503}.get(request.attributes["n"], 200)

    async def scenario():
        async with (
            Receiver(respond) as receiver,
            edge_broker(tmp_path, sinks={"a": hook(receiver, give_up_s=0.02)}) as broker,
            running(broker, "a") as sink,
        ):
            await publish(broker, numbered(4))
            await until(lambda: len(letters(broker)) == 2 and sink.progress.delivered == 2)
            assert receiver.numbers == [0, 3]
            assert (sink.progress.dead_letters, sink.progress.dropped, sink.progress.state) == (2, 0, "running")
            first, second = (one["error"] for one in letters(broker))
            assert first.endswith("status 422: bad\ntruck")
            assert second.startswith("gave up")

    asyncio.run(scenario())


def test_410_pauses_the_sink_and_keeps_its_queue(tmp_path):
    async def scenario():
        async with Receiver(lambda _: 410) as receiver, edge_broker(tmp_path, sinks={"a": hook(receiver)}) as broker:
            async with running(broker, "a") as sink:
                await publish(broker, numbered(3))
                await until(lambda: sink.progress.state == "paused")
            receiver.respond = lambda _: 200
            async with running(broker, "a"):
                await until(lambda: receiver.numbers == [0, 1, 2])
            assert len(receiver.requests) == 4

    asyncio.run(scenario())


@pytest.mark.slow(after=2)
@pytest.mark.full
@pytest.mark.parametrize(
    ("output", "change"),
    [
        ({}, {"filter": "n >= 1000"}),
        ({}, {"filter": "n >= 1000", "policy": "block"}),
        ({}, {"filter": "n >= 1000 then at_most 9 within 1h"}),
        (OUTPUT, {"filter": "n >= 1000"}),
        pytest.param(OUTPUT, {"filter": "n >= 1000", "policy": "block"}, marks=pytest.mark.slow),
        pytest.param(OUTPUT, {"filter": "n >= 1000 then at_most 9 within 1h"}, marks=pytest.mark.slow),
    ],
)
def test_a_subscription_that_changes_during_an_outage_misses_nothing(tmp_path, monkeypatch, output, change):
    monkeypatch.setattr(consumer, "PAST_IDLE_PERIODS", 20)
    # With an output, most of the backlog is there and not in the queue.
    limits = {"durable": {"queue_messages": 100}, "flow": {"queue_messages": 100}} if output else {}

    async def scenario():
        async with (
            Receiver(lambda _: 503) as receiver,
            edge_broker(tmp_path, sinks={"a": hook(receiver, "n < 1000")}, output=output, **limits) as broker,
        ):
            async with running(broker, "a"):
                for first in range(0, 300, 50):
                    await publish(broker, numbered(first, first + 50))
            for n in (1000, 1001):  # the second start finds the change half done
                async with running(broker, "a", **change) as sink:
                    await until(lambda sink=sink: sink.progress.state == "retrying" and sink.report()["has_queue"])
                    await publish(broker, [{"n": n}])
            receiver.respond = lambda _: 200
            async with running(broker, "a", **change) as sink:
                await until(lambda: not sink.has_previous_filter)
                await publish(broker, [{"n": 999}, {"n": 1002}])
                await until(lambda: 1002 in receiver.numbers)
            assert sorted(receiver.numbers, key=lambda n: n >= 1000) == [*range(300), 1000, 1001, 1002]
            async with running(broker, "a", **change) as sink:
                assert not sink.has_previous_filter

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [({}, OUTPUT), (OUTPUT, {})])
def test_turning_the_output_on_or_off_during_an_outage_misses_and_repeats_nothing(tmp_path, before, after):
    async def scenario():
        async with Receiver(lambda _: 503) as receiver:
            for n, output in enumerate((before, after)):
                async with (
                    edge_broker(tmp_path, sinks={"a": hook(receiver)}, output=output) as broker,
                    running(broker, "a") as sink,
                ):
                    await publish(broker, numbered(n, n + 1))
                    await until(lambda sink=sink: sink.progress.state == "retrying")
                    if n == 1:
                        receiver.respond = lambda _: 200
                        await until(lambda sink=sink: not sink.has_previous_filter)
                        await publish(broker, numbered(2, 3))
                        await until(lambda: 2 in receiver.numbers)
        assert receiver.numbers == [0, 1, 2]

    asyncio.run(scenario())


@pytest.mark.full
def test_the_permission_of_a_sinks_user_applies(tmp_path):
    write_users(tmp_path, ana={"receive": "n < 2 or n == 9"}, sensor={"publish": "all"})
    for name in ("ana", "wrong"):
        (tmp_path / name).write_text(f"{name}\n")

    async def scenario():
        async with Receiver() as own, Receiver() as everything:
            sinks = {
                "own": hook(own) | {"user": "ana", "password_file": str(tmp_path / "ana")},
                "wrong": hook(own) | {"user": "sensor", "password_file": str(tmp_path / "wrong")},
                "all": hook(everything, "*"),
            }
            async with (
                edge_broker(tmp_path, sinks=sinks) as broker,
                running(broker, "own"),
                running(broker, "all"),
                running(broker, "wrong") as wrong,
            ):
                await publish(broker, numbered(10), user="sensor", password="sensor")
                await until(lambda: 9 in own.numbers and 9 in everything.numbers)
                assert (own.numbers, everything.numbers) == ([0, 1, 9], list(range(10)))
                assert wrong.progress.state == "failed"

    asyncio.run(scenario())


def test_rules_and_conditions_give_the_same_message(tmp_path):
    rule = "exists temp then when temp > 8 per truck"

    async def scenario():
        async with Receiver() as receiver:
            text = {"format": "ntfy", "text": "{key} {what}: {temp} °C"}
            sinks = {"a": hook(receiver, rule, **text), "b": hook(receiver, "condition == 'warm'", **text)}
            async with (
                edge_broker(tmp_path, sinks=sinks, conditions={"warm": rule}) as broker,
                running(broker, "a"),
                running(broker, "b"),
            ):
                await broker.admin.define("probe", rule)  # returns once the conditions run
                await publish(broker, [{"truck": "T7", "temp": 9.5}])
                await until(lambda: len(receiver.accepted) == 2)
                assert {one.body.decode() for one in receiver.accepted} == {"T7 entered: 9.5 °C"}

    asyncio.run(scenario())


def sent(make_sink, **attributes):
    async def scenario():
        async with Receiver() as receiver, open_destination("a", make_sink(receiver), "") as to:
            await to.write([notification(**attributes)])
            return receiver.requests[0]

    return asyncio.run(scenario())


MARKUP = '<!channel> *a* [b](c) "{other}" &\n'


def test_values_stay_text_in_every_format():
    def body(format):
        return sent(lambda r: Sink("*", webhook=WebhookSink(r.url, format=format, text="{v}")), v=MARKUP, other=1).body

    assert body("ntfy").decode() == json.loads(body("json"))["text"] == MARKUP
    slack = json.loads(body("slack"))
    assert (slack["text"], slack["mrkdwn"]) == ('&lt;!channel&gt; *a* [b](c) "{other}" &amp;\n', False)
    (block,) = json.loads(body("teams"))["attachments"][0]["content"]["body"]
    assert block["inlines"] == [{"type": "TextRun", "text": MARKUP}]


def test_templates():
    one = notification(open=True, long="é" * 5000, **{"a.b": 1})
    assert render("{{{open}}} {a.b} {none} {time} {sink} {", "s", one) == "{true} 1 ? 2023-11-14T22:13:20Z s {"
    assert render(None, "s", one).startswith("s: open = true, long = éé")
    assert len(render("{long}", "s", one).encode()) <= 4000


@pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")
def test_apprise_sends_a_message_and_reports_a_failure():
    def make_sink(receiver):
        return Sink("*", apprise=AppriseSink(f"json://127.0.0.1:{receiver.port}/", title="{v}", text="{v}!"))

    message = json.loads(sent(make_sink, v="a\nb").body)
    assert (message["title"], message["message"]) == ("a b", "a\nb!")

    def make_failing_sink(status, receiver):
        receiver.respond = lambda _: status
        return make_sink(receiver)

    for status, kind in ((503, consumer.DeliveryError), (409, consumer.UndeliverableError)):
        with pytest.raises(kind, match=str(status)):
            sent(partial(make_failing_sink, status))


@pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")
def test_one_bad_recipient_neither_floods_nor_holds_up_the_others(tmp_path):
    async def scenario():
        async with Receiver(lambda request: 403 if b"gone" in request.body else 200) as receiver:
            settings = {"url": f"ntfy://127.0.0.1:{receiver.port}/good/gone?mode=private", "text": "{n}"}
            sinks = {"a": {"filter": "*", "apprise": settings}}
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
                await publish(broker, numbered(2))
                await until(lambda: sink.progress.dead_letters == 2)
        assert [json.loads(one.body)["message"] for one in receiver.accepted] == ["0", "1"]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("key", "content", "message"),
    [
        ("url_file", "hooks/s3cret", "not of the form"),
        ("secret_file", "s3cret", "at least 24 bytes"),
        ("headers_file", "s3cret", "Name: value"),
        ("headers_file", "", "is empty"),
        ("ca_file", "s3cret", "file"),
        ("proxy_file", "socks5://u:s3cret@127.0.0.1", "proxy's URL is not of the form"),
    ],
)
def test_a_bad_file_is_named_without_its_content(tmp_path, key, content, message):
    (tmp_path / "file").write_text(content)
    settings = WebhookSink("http://127.0.0.1/", **{key: str(tmp_path / "file")})
    with pytest.raises(ConfigError, match=message) as caught:
        open_destination("a", Sink("*", webhook=settings), "")
    assert "s3cret" not in str(caught.value)
