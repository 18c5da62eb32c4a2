"""Mutes and the Alertmanager sink, between a real broker and a scripted receiver or a real Alertmanager."""

import asyncio
import contextlib
import json
import os
import signal
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from actors.services.sinks import consumer, muting
from actors.services.sinks.example import send_example
from actors.services.sinks.sink import open_destination
from actors.services.sinks.supervisor import running_sinks
from bench.common.servers import unused_port
from cluster.client.core.attributes import AttributePacker
from cluster.config.sinks import Sink, WebhookSink
from cluster.coordinator import mutes
from cluster.errors import ConfigError, KittiwakeError, RefusedError
from tests.integration.actors.services.sinks.alarms_support import (
    RULE,
    broker_for,
    mute,
    report,
    sent,
)
from tests.support.brokers.edge import edge_broker, edge_config, write_users
from tests.support.sinks import Receiver, alertmanager, notification, running, until_alerts
from tests.support.waiting import until

TEST = AttributePacker().pack({"test": True})


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(consumer, "IDLE_S", 0.1)
    monkeypatch.setattr(muting, "POLL_S", 0.02)


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("filter", ["exists condition", "exists condition and exists truck", RULE, f"{RULE} shared"])
def test_more_muted_alarms_than_the_window_outlast_a_restart(tmp_path, filter):
    async def scenario():
        async with Receiver() as receiver:
            async with broker_for(tmp_path, receiver, filter) as broker, running(broker, "a") as sink:
                await report(broker, 9, "early")
                await until(lambda: sent(receiver))
                muted = await mute(broker)
                await report(broker, 9, *range(300))
                await report(broker, 1, "early")
                await until(lambda: sink.progress.delivered == 2)
                assert sink.report()["held"] == 300
            async with broker_for(tmp_path, receiver, filter) as broker:
                await report(broker, 1, *range(2, 300))
                await broker.admin.unmute(muted)
                async with running(broker, "a") as sink:
                    await until(lambda: not sink.report()["held"])
                    await report(broker, 1, 0)
                    await until(lambda: (0, "left") in sent(receiver))
        return sent(receiver)

    early = [("early", "entered"), ("early", "left")]
    assert asyncio.run(scenario()) == [*early, (0, "entered"), (1, "entered"), (0, "left")]


@pytest.mark.full
def test_a_sink_that_gets_only_starts_sends_only_the_active_ones(tmp_path):
    write_users(tmp_path, ana={"receive": "all", "publish": "all"})
    (tmp_path / "ana").write_text("ana")
    login, own = {"user": "ana", "password": "ana"}, {"user": "ana", "password_file": str(tmp_path / "ana")}

    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, "condition == 'warm' and what == 'entered'", **own) as broker,
            running(broker, "a") as sink,
        ):
            muted = await mute(broker, "warm")
            for temp, truck in ((9, "over"), (1, "over"), (9, "active")):
                await report(broker, temp, truck, **login)
            await until(lambda: sink.report()["held"] == 2)
            await broker.admin.unmute(muted)
            await until(lambda: not sink.report()["held"])
            assert sent(receiver) == [("active", "entered")]

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_device_mute_covers_silence_in_the_sinks_own_rule_until_it_expires(tmp_path):
    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, "exists truck then silent 1s per truck") as broker,
            running(broker, "a") as sink,
        ):
            first = await mute(broker, "", {"truck": "7"})
            await report(broker, 1, 7, 8)
            await until(lambda: sink.progress.delivered + sink.progress.skipped == 2)
            assert sent(receiver) == [(8, "silent")]
            await broker.admin.mute("", {"truck": 7}, until_s=time.time() + 1)
            await broker.admin.unmute(first)
            await until(lambda: (7, "silent") in sent(receiver))
            assert await broker.admin.mutes() == []

    asyncio.run(scenario())


@pytest.mark.full
def test_an_edit_during_a_mute_withholds_no_end_of_a_sent_alarm(tmp_path):
    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, "condition == 'hot'") as broker,
            running(broker, "a") as sink,
        ):
            await broker.admin.define("hot", RULE)
            await report(broker, 20, "sent")
            await until(lambda: sent(receiver))
            await mute(broker, "hot")
            await report(broker, 20, "held")
            await until(lambda: sink.report()["held"])
            await broker.admin.define("hot", RULE.replace("8", "10"), replace=True)
            await report(broker, 1, "held", "sent")
            await until(lambda: ("sent", "left") in sent(receiver) and not sink.report()["held"])
            assert [one for one in sent(receiver) if one[0] == "held"] == []

    asyncio.run(scenario())


@pytest.mark.full(after=1)
@pytest.mark.parametrize("is_full", [False, True])
def test_an_archive_or_a_lack_of_space_overrides_a_mute(tmp_path, monkeypatch, is_full):
    monkeypatch.setattr(mutes, "HELD_BYTES", 0 if is_full else 1000)

    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, ignore_mutes=not is_full) as broker,
            running(broker, "a") as sink,
        ):
            await mute(broker, "warm")
            await report(broker, 9, 1)
            await until(lambda: sent(receiver))
            assert ("is full" in sink.progress.error) == is_full

    asyncio.run(scenario())


@pytest.mark.full
def test_a_released_alarm_is_retried_and_held_again_if_it_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(muting, "RELEASE_AGAIN_S", 0)
    script = [503, 200, 400, 200]

    async def scenario():
        async with (
            Receiver(lambda _: script.pop(0)) as receiver,
            broker_for(tmp_path, receiver) as broker,
            running(broker, "a") as sink,
        ):
            muted = await mute(broker)
            await report(broker, 9, 1, 2)
            await until(lambda: sink.report()["held"] == 2)
            await broker.admin.unmute(muted)
            await until(lambda: not sink.report()["held"])
            assert (sent(receiver), sink.progress.dropped) == ([(1, "entered"), (2, "entered")], 0)
            assert "held again" in sink.progress.error

    asyncio.run(scenario())


@pytest.mark.full
def test_a_rule_that_restarts_under_another_permission_leaves_no_held_alarm(tmp_path):
    write_users(tmp_path, ana={"receive": "all", "publish": "all"})
    (tmp_path / "ana").write_text("ana")
    own = {"user": "ana", "password_file": str(tmp_path / "ana")}

    async def scenario():
        async with Receiver() as receiver:
            async with broker_for(tmp_path, receiver, RULE, **own) as broker, running(broker, "a") as sink:
                muted = await mute(broker)
                await report(broker, 9, "sold", user="ana", password="ana")
                await until(lambda: sink.report()["held"])
            write_users(tmp_path, ana={"receive": "truck == 'own'"})
            async with broker_for(tmp_path, receiver, RULE, **own) as broker, running(broker, "a") as sink:
                await broker.admin.unmute(muted)
                await until(lambda: sent(receiver) and not sink.report()["held"])
                assert sent(receiver) == [(None, "restarted")]

    asyncio.run(scenario())


@pytest.mark.slow
def test_held_alarms_outlast_a_killed_sink_process_in_a_cluster_with_an_output(tmp_path):
    async def scenario():
        async with Receiver() as receiver:
            sinks = {"a": {"filter": "exists condition", "webhook": {"url": receiver.url}}}
            async with (
                edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}, output={"path": "output"}) as broker,
                running_sinks(broker.config, print),
            ):
                muted = await mute(broker)
                await report(broker, 9, "over", "active")
                await until(lambda: broker.coordinator.status()["sinks"]["a"].get("held") == 2)
                os.kill((await broker.admin.sinks())["pid"], signal.SIGKILL)
                await report(broker, 1, "over")
                await until(lambda: broker.coordinator.status()["sinks"]["a"].get("held") == 1)
                await broker.admin.unmute(muted)
                await until(lambda: ("active", "entered") in sent(receiver))
                assert ("over", "entered") not in sent(receiver)

    asyncio.run(scenario())


def test_a_sink_of_readings_starts_while_the_coordinator_does_not_answer(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.admin.Admin._mute_state", AsyncMock(side_effect=KittiwakeError("no answer")))

    async def scenario():
        async with Receiver() as receiver, broker_for(tmp_path, receiver, "*") as broker, running(broker, "a"):
            await report(broker, 9, 1)
            await until(lambda: receiver.accepted)

    asyncio.run(scenario())


def test_wrong_mutes_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(mutes, "SCOPE_MUTES_MAX", 0)
    wrong = {"no condition": {"condition": "x"}, "future": {"until_s": 1}, "note": {"note": "x" * 501}}

    async def scenario():
        async with edge_broker(tmp_path) as broker:
            for reason, arguments in (wrong | {"too many": {"scope": "tenant"}}).items():
                with pytest.raises(RefusedError, match=reason):
                    await broker.admin.mute(**{"until_s": time.time() + 600} | arguments)
            with pytest.raises(RefusedError, match="no mute"):
                await broker.admin.unmute("x")

    asyncio.run(scenario())


@pytest.mark.full
def test_a_test_is_marked_as_such_and_ends_the_backoff_and_a_missing_condition_is_a_warning(tmp_path):
    script = [web.Response(status=503, headers={"Retry-After": "3000"})]

    async def scenario():
        async with Receiver(lambda _: script.pop() if script else 200) as receiver:
            hook = {"url": receiver.url, "format": "ntfy", "text": "{key} {what}"}
            async with (
                broker_for(tmp_path, receiver, "condition in ('warm', 'gone')", webhook=hook) as broker,
                running_sinks(broker.config, print),
            ):
                await report(broker, 9, "T7")
                await until(lambda: receiver.requests)
                await send_example(broker.config, "a", broker.config.sinks["a"], TEST)
                await until(lambda: len(receiver.accepted) == 2)
                warnings = [one["text"] for one in (await broker.admin.status())["warnings"]]
                assert "sink a: there is no condition 'gone', which its filter names" in warnings
        return [one.body for one in receiver.accepted]

    assert asyncio.run(scenario()) == [b"This is a test of the Kittiwake sink a.", b"T7 entered"]


def test_a_message_has_local_times():
    async def scenario():
        async with Receiver() as receiver:
            sink = Sink("*", webhook=WebhookSink(receiver.url, text="{time}"), timezone="Europe/Madrid")
            async with open_destination("a", sink, None) as destination:
                await destination.write([notification(n=1)])
        return json.loads(receiver.accepted[0].body)["text"]

    assert asyncio.run(scenario()) == "2023-11-14 23:13:20 CET"


@pytest.mark.parametrize(
    ("sink", "own", "reason"),
    [
        ({"timezone": "Mars"}, {}, "unknown time zone"),
        ({"filter": RULE}, {}, "must select conditions"),
        ({}, {"labels": {"key": "x"}}, "not alertname"),
        ({}, {"expires_s": 5}, "three times"),
    ],
)
def test_wrong_settings_are_refused(tmp_path, sink, own, reason):
    settings = {"filter": "exists condition", "alertmanager": {"url": "http://localhost"} | own} | sink
    with pytest.raises(ConfigError, match=reason):
        edge_config(tmp_path, sinks={"a": settings})


async def until_firing(port, keys, severity="warning"):
    expected = [{"alertname": "warm", "severity": severity, "key": one, "kind": "when", "site": "x"} for one in keys]
    await until_alerts(port, lambda labels: sorted(labels, key=lambda one: one["key"]) == expected)


@pytest.mark.full
def test_an_alarm_that_is_not_retained_keeps_firing(tmp_path):
    async def scenario():
        async with Receiver() as receiver:
            sinks = {"a": {"filter": "exists condition", "alertmanager": {"url": receiver.url, "resend_s": 0.05}}}
            started = edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}, valid={"publications": 8})
            async with started as broker, running(broker, "a") as sink:
                await report(broker, 9, *range(10))
                await until(lambda: sink.progress.delivered == 10)
                receiver.accepted.clear()
                await until(lambda: len(receiver.accepted) > 4)
                assert len(json.loads(receiver.accepted[-1].body)) == 10

    asyncio.run(scenario())


@pytest.mark.full
def test_alertmanager_resolves_an_alarm_that_was_muted_while_the_sink_was_stopped(tmp_path):
    port = unused_port()
    own = {"url": f"http://127.0.0.1:{port}", "resend_s": 0.2, "labels": {"site": "x"}}
    sinks = {"a": {"filter": "exists condition", "alertmanager": own}}

    async def scenario():
        async with alertmanager(tmp_path, port), edge_broker(tmp_path, sinks=sinks) as broker:
            await broker.admin.define("warm", RULE)
            await report(broker, 9, *"ab")
            async with running(broker, "a"):
                await until_firing(port, "ab")
            await mute(broker, "", {"truck": "a"})
            async with running(broker, "a"):
                await until_firing(port, "b")

    asyncio.run(scenario())


@pytest.mark.full
def test_alertmanager_has_the_active_alarms_across_restarts_of_both_sides(tmp_path, monkeypatch):
    fast_clock = SimpleNamespace(time=lambda: time.time() + 5, monotonic=time.monotonic)
    monkeypatch.setattr("actors.services.sinks.alertmanager.time", fast_clock)
    port = unused_port()
    own = {"url": f"http://127.0.0.1:{port}", "resend_s": 0.2, "labels": {"site": "x"}}
    sinks = {"a": {"filter": "exists condition", "alertmanager": own}}

    async def scenario():
        async with contextlib.AsyncExitStack() as server:
            await server.enter_async_context(alertmanager(tmp_path, port))
            async with edge_broker(tmp_path, sinks=sinks) as broker:
                await broker.admin.define("warm", RULE)
                await report(broker, 9, "a")  # before the sink exists
                async with running(broker, "a") as sink:
                    muted = await mute(broker, "", {"truck": "m"})
                    await report(broker, 9, *"mbcd")
                    await until_firing(port, "abcd")
                    await server.aclose()
                    await until(lambda: sink.report()["state"] == "retrying")
                    await report(broker, 1, "b")
                    await server.enter_async_context(alertmanager(tmp_path, port))
                    await until_firing(port, "acd")
                await report(broker, 1, "c")
            async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
                await until_firing(port, "ad")
                later = await mute(broker, "", {"truck": "a"})
                await until_firing(port, "d")
                await broker.admin.unmute(later)
                await broker.admin.unmute(muted)
                await until_firing(port, "adm")
                await broker.admin.retire({"truck": "d"})
                await until_firing(port, "am")
                await broker.admin.define("warm", RULE, replace=True, severity="critical")
                await until_firing(port, "am", "critical")
                await broker.admin.undefine("warm")
                await until_firing(port, "")
                await send_example(broker.config, "a", broker.config.sinks["a"], TEST)
                await until_alerts(port, lambda labels: [one["alertname"] for one in labels] == ["kittiwake-sink-test"])
                assert sink.progress.dead_letters == 0

    asyncio.run(scenario())
