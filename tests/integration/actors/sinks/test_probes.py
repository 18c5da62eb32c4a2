"""A sink that must find out whether its notifications or its destination are at fault."""

from __future__ import annotations

import contextlib

import pytest

from cluster.failure_policy import REFUSALS_MAX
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
        sink.retry.now()  # as after a successful `sink test`
        await until(lambda: sink.progress.dead_letters == 36)


@conversation
async def test_a_run_of_bad_notifications_beyond_the_window_ends_too(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.sinks.sink.WINDOWS", {"webhook": 4})
    monkeypatch.setattr("cluster.failure_policy.DOUBT_S", 0.01)
    async with webhook(tmp_path, lambda one: 200 if one.attributes["n"] == 30 else 400) as (receiver, broker, sink):
        await publish(broker, numbered(31))
        await until(lambda: sink.progress.delivered)
        assert (receiver.numbers, sink.progress.dead_letters) == ([30], 30)
