"""A sink that must find out whether its notifications or its destination are at fault."""

import asyncio
import contextlib

import pytest

from cluster.config.sinks import DESTINATIONS
from cluster.failure_policy import REFUSALS_MAX
from tests.integration.actors.services.sinks.alarms_support import broker_for, mute, report, sent
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, numbered, publish, running
from tests.support.waiting import until

pytestmark = pytest.mark.full


@contextlib.asynccontextmanager
async def webhook(directory, respond, **settings):
    async with Receiver(respond) as receiver:
        sinks = {"a": {"filter": "exists n", "webhook": {"url": receiver.url, **settings}}}
        async with edge_broker(directory, sinks=sinks) as broker, running(broker, "a") as sink:
            yield receiver, broker, sink


def tried(receiver):
    return [one.attributes["n"] for one in receiver.requests]


@conversation
async def test_a_probe_that_meets_the_end_of_an_outage_is_repeated_in_its_place(tmp_path):
    async with webhook(tmp_path, lambda _: 200 if 3 in tried(receiver) else 500) as (receiver, broker, sink):
        await publish(broker, numbered(5))
        await until(lambda: sink.progress.delivered == 5)
        assert (receiver.numbers, sink.progress.dead_letters) == ([3, 0, 1, 2, 3, 4], 0)


@conversation
async def test_a_new_notification_does_not_wait_for_the_delay(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.sinks.FAST_RETRY_S", (3600, 3600))
    async with webhook(tmp_path, lambda one: 200 if one.attributes["n"] == 25 else 400) as (receiver, broker, sink):
        await publish(broker, numbered(25))
        await until(lambda: 24 in tried(receiver))
        assert (sink.progress.state, sink.progress.dead_letters) == ("retrying", REFUSALS_MAX)
        await publish(broker, numbered(25, 26))
        await until(lambda: sink.progress.delivered)
        assert (receiver.numbers, sink.progress.state, sink.progress.dead_letters) == ([25], "running", 25)


@conversation
async def test_all_keys_share_the_limit_of_refusals_and_the_proof_that_ends_it(tmp_path):
    async with webhook(tmp_path, lambda _: 400, per="n") as (receiver, broker, sink):
        await publish(broker, numbered(36))
        await until(lambda: len(set(tried(receiver))) == 36 and len(receiver.requests) > 100)
        assert sink.progress.dead_letters == REFUSALS_MAX
        sink.retry.end_delays()  # as after a successful `sink test`
        await until(lambda: sink.progress.dead_letters == 36)


@conversation
async def test_a_run_of_bad_notifications_beyond_the_window_ends_too(tmp_path, monkeypatch):
    monkeypatch.setitem(DESTINATIONS, "webhook", DESTINATIONS["webhook"]._replace(window=4))
    monkeypatch.setattr("cluster.failure_policy.DOUBT_S", 0.01)
    async with webhook(tmp_path, lambda one: 200 if one.attributes["n"] == 30 else 400) as (receiver, broker, sink):
        await publish(broker, numbered(31))
        await until(lambda: sink.progress.delivered)
        assert (receiver.numbers, sink.progress.dead_letters) == ([30], 30)


@pytest.mark.slow(after=1)
@pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")
@pytest.mark.parametrize("kind", ["504", "timeout", "apprise"])
@conversation
async def test_a_notification_that_looks_like_an_outage_is_passed(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("cluster.failure_policy.STALLED_S", 0)
    monkeypatch.setattr("cluster.failure_policy.UNCLEAR_MAX", 2)

    async def respond(request):
        if b"poison" not in request.body:
            return 200
        if kind == "apprise":
            request.transport.abort()
        return await asyncio.Future() if kind == "timeout" else 504

    async with Receiver(respond) as receiver:
        settings = {"webhook": {"url": receiver.url, "timeout_s": 1}}
        if kind == "apprise":
            settings = {"apprise": {"url": receiver.url.replace("http", "json")}}
        sinks = {"a": {"filter": "exists n", **settings}}
        async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
            await publish(broker, [{"n": "poison"}, {"n": 1}])
            await until(lambda: sink.progress.delivered)
            assert (sink.progress.delivered, sink.progress.dead_letters) == (1, 1)


def has_tried(receiver, name, value):
    return any(one.attributes.get(name) == value for one in receiver.requests)


@conversation
async def test_an_end_never_overtakes_its_start(tmp_path):
    def respond(_):  # recovers at the first probe
        return 200 if has_tried(receiver, "what", "left") or has_tried(receiver, "key", "b") else 500

    async with Receiver(respond) as receiver, broker_for(tmp_path, receiver) as broker, running(broker, "a") as sink:
        for temp, truck in (9, "a"), (1, "a"), (9, "b"):
            await report(broker, temp, truck)
        await until(lambda: sink.progress.delivered == 3)
        assert [what for key, what in sent(receiver) if key == "a"] == ["entered", "left"]


@conversation
async def test_no_old_end_follows_the_start_that_has_overtaken_it(tmp_path):
    receiver = Receiver(lambda one: 500 if one.attributes["temp"] == 99 else 200)
    async with receiver, broker_for(tmp_path, receiver) as broker, running(broker, "a") as sink:
        for temp in 99, 1, 9:
            await report(broker, temp, "a")
        await until(lambda: sink.progress.delivered + sink.progress.dead_letters == 3)
        assert sent(receiver) == [("a", "entered")]


@conversation
async def test_a_muted_start_does_not_overtake_a_failing_end(tmp_path):
    async with Receiver() as receiver, broker_for(tmp_path, receiver) as broker, running(broker, "a") as sink:
        await report(broker, 9, "a", "b")
        await until(lambda: sink.progress.delivered == 2)
        receiver.respond = lambda _: 500
        await mute(broker)
        for temp, truck in (1, "a"), (9, "a"), (2, "b"):
            await report(broker, temp, truck)
        await until(lambda: has_tried(receiver, "temp", 2))
        receiver.respond = lambda _: 200
        await until(lambda: sink.progress.delivered + sink.progress.skipped == 5)
        assert ("a", "left") in sent(receiver)
        assert sink.report()["held"] == 1
