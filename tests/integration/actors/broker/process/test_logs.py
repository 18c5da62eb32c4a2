"""The log's formats and summaries, and client events and traces on a real broker."""

import asyncio
import json
import logging
import re

import aiomqtt
import pytest

from actors.broker.process import logs
from actors.broker.process.logs import Info, announce, log, logging_to_stderr, report
from actors.tools.commands.trace import follow
from cluster.client import connect
from cluster.config.logs import LogSettings
from cluster.connection_point.clients import client_events
from cluster.connection_point.state import trace_buffer, traces
from cluster.errors import KittiwakeError
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.waiting import deadline, take

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
EVENTS = 'condition == "$clients"'
WITH_EVENTS = {"client_events": True}


def test_text_has_time_and_level_and_no_control_codes(capsys):
    with logging_to_stderr(LogSettings()):
        report(Info("recovered"))
        report("\x1b[36mcoloured\x1b[0m\r\nforged")
        log.debug("hidden")
        logging.getLogger("library").info("hidden")
        announce("ready")
    assert re.sub(TIME, "T", capsys.readouterr().err).splitlines() == [
        "T INFO kittiwake: recovered",
        "T WARNING kittiwake: coloured?",
        "  | forged",
        "ready",
    ]


def test_every_json_line_is_an_object(capsys):
    with logging_to_stderr(LogSettings(format="json", level="error")):
        announce("ready")
        report("hidden")
        log.error("failed", exc_info=ValueError("two\nlines"))
    ready, failed = map(json.loads, capsys.readouterr().err.splitlines())
    assert (ready["message"], ready["level"], ready["process"]) == ("ready", "info", "main")
    assert re.fullmatch(TIME, failed["time"])
    assert failed["exception"] == "ValueError: two\nlines"


def test_a_shared_process_attributes_an_entry_to_the_slice_that_it_names(capsys):
    logs.start_logging(LogSettings(format="json"), "shared-1", is_shared=True)
    try:
        report("matcher 0 has failed")
        report("the disk is full")
    finally:
        logs.stop_logging()
    assert [json.loads(line)["process"] for line in capsys.readouterr().err.splitlines()] == ["matcher 0", "shared-1"]


def test_summaries_account_for_every_omitted_line(capsys):
    with logging_to_stderr(LogSettings(format="json")):
        for number in range(235):
            report("the disk is full")
            report(f"client 'truck-{chr(97 + number % 26)}' from 192.0.2.{number} is refused")
        report("something else")
        logs.write_summaries()
        report("the disk is full")
    entries = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [one.get("omitted") for one in entries] == [None] * 24 + [232, 215, 1]
    assert entries[23]["message"] == "something else"


def test_a_summary_is_written_without_a_further_line(capsys, monkeypatch):
    monkeypatch.setattr(logs, "PERIOD_S", 0.3)
    with logging_to_stderr(LogSettings()):
        handler = logs._installed()
        with handler.lock:
            for _ in range(10):
                report("again")
            timer = handler._timer
        timer.join(10)
        assert "again [repeats omitted" in capsys.readouterr().err


def login(broker, user, **options):
    return connect(broker.url, user=user, password=user, **options)


def mqtt(broker, user, identifier, password=None):
    return aiomqtt.Client(
        "127.0.0.1", broker.mqtt_port, identifier=identifier, username=user, password=password or user
    )


async def test_events_reach_only_those_who_ask_and_may(tmp_path):
    write_users(
        tmp_path,
        ours={"publish": "all", "set": {"customer": "acme", "user": "forged"}},
        theirs={"publish": "all", "set": {"customer": "other"}},
        acme={"receive": 'customer == "acme" and (missing condition or condition == "$clients")'},
        plain={"receive": 'customer == "acme"'},
        admin={"receive": "all"},
    )
    async with (
        edge_broker(tmp_path, log=WITH_EVENTS) as broker,
        login(broker, "acme") as acme,
        login(broker, "plain") as plain,
        login(broker, "admin") as admin,
        mqtt(broker, "acme", "screen") as screen,
    ):
        await screen.subscribe("$kittiwake/clients/disconnected/#", qos=1)
        events = await acme.subscribe(EVENTS)
        others = [await plain.subscribe(f"{EVENTS} or exists temp"), await admin.subscribe("exists customer")]
        for user in ("theirs", "ours"):
            async with mqtt(broker, user, "T1"):
                pass
        came, went = (one.attributes for one in await take(aiter(events), 2))
        expected = {"client_id": "ours/T1", "user": "ours", "protocol": "mqtt", "address": "127.0.0.1"}
        assert came.items() >= (expected | {"what": "connected", "customer": "acme"}).items()
        assert went.items() >= (expected | {"what": "disconnected", "code": "closed"}).items()
        (message,) = await take(screen.messages, 1)
        assert message.topic.value == "$kittiwake/clients/disconnected/ours/T1"
        assert json.loads(message.payload).items() >= expected.items()
        async with mqtt(broker, "ours", "T1") as truck:
            await truck.publish("t", '{"temp": 4}', qos=1)
        for subscription in others:
            assert (await take(aiter(subscription), 1))[0].attributes["temp"] == 4


CONNECT = b"\x10\x0f\x00\x04MQTT\x04\x02\x00\x3c\x00\x03"


async def raw_device(broker, name):
    reader, writer = await asyncio.open_connection("127.0.0.1", broker.mqtt_port)
    writer.write(CONNECT + name)
    await reader.readexactly(4)
    return writer


async def test_events_report_why_a_client_has_gone(tmp_path):
    async with edge_broker(tmp_path, log=WITH_EVENTS) as broker, connect(broker.url) as watcher:
        events = aiter(await watcher.subscribe(f'{EVENTS} and what == "disconnected"'))
        first, second, broken = [await raw_device(broker, name) for name in (b"one", b"one", b"two")]
        second.close()
        broken.write(b"\x00\x00")
        found = {(one.attributes["client_id"], one.attributes["code"]) for one in await take(events, 3)}
        assert found == {("one", "taken_over"), ("one", "lost"), ("two", "aborted")}
        first.close()
        broken.close()


@pytest.mark.full
@pytest.mark.parametrize("queued_max", [1000, 2])
async def test_every_event_of_a_storm_is_delivered_in_order_or_counted(tmp_path, monkeypatch, queued_max):
    monkeypatch.setattr(client_events, "QUEUED_MAX", queued_max)
    async with edge_broker(tmp_path, log=WITH_EVENTS) as broker, connect(broker.url) as watcher:
        events = aiter(await watcher.subscribe(f'{EVENTS} and (protocol == "mqtt" or what == "dropped")'))
        for writer in await asyncio.gather(*(raw_device(broker, b"%03d" % number) for number in range(60))):
            writer.close()
        seen = []
        while sum(one.get("count", 1) for one in seen) < 120:
            seen.append((await take(events, 1))[0].attributes)
        assert sum(one.get("count", 1) for one in seen) == 120
        assert any(one["what"] == "dropped" for one in seen) == (queued_max == 2)
        assert [one["at"] for one in seen] == sorted(one["at"] for one in seen) or queued_max == 2


async def test_a_subscription_to_disabled_events_gets_a_warning(tmp_path, caplog):
    async with edge_broker(tmp_path) as broker, connect(broker.url) as watcher:
        await watcher.subscribe(EVENTS)
    assert "log.client_events" in caplog.text


async def test_a_trace_shows_one_client_with_its_refusals_and_no_secret(tmp_path, caplog):
    write_users(tmp_path, truck={"publish": 'topic starts_with "fleet/"', "receive": "all"})
    async with edge_broker(tmp_path) as broker:
        assert (await broker.admin.trace("a", "truck/T1"))["entries"] == []
        with pytest.raises(aiomqtt.MqttError):
            async with mqtt(broker, "truck", "T1", "hunter2"):
                pass
        async with mqtt(broker, "truck", "T1") as truck, mqtt(broker, "truck", "T2") as other:
            await truck.subscribe("fleet/#")
            await truck.subscribe("where/temp >> 8/#")
            for temp in (4, 5):
                await truck.publish("fleet/1", json.dumps({"temp": temp}), qos=1)
            await other.publish("private", "x", qos=1)
            await truck.publish("forbidden", "x", qos=1)
            await take(truck.messages, 2)
            entries = (await broker.admin.trace("a", "truck/T1"))["entries"]
    events = [one["event"] for one in entries]
    events.remove("disconnected")  # the refused connection may close after the next has opened
    assert events[:4] == ["login", "refused", "login", "connected"]
    assert [events.count(one) for one in ("subscribe", "publish", "notify", "rejected")] == [1, 3, 2, 1]
    text = json.dumps(entries)
    assert "temp >> 8" in text
    assert "hunter2" not in text
    assert "private" not in text
    assert re.search("publication refused: client 'truck/T1' .*'forbidden'.*permission", caplog.text)
    assert re.search("subscription refused: client 'truck/T1' .*temp >> 8", caplog.text)


async def test_traces_are_bounded_and_end_without_polls(tmp_path, monkeypatch, capsys):
    async with edge_broker(tmp_path) as broker, connect(broker.url, client_id="lab") as lab:
        await follow(broker.admin, "lab", 0, True)
        assert json.loads(capsys.readouterr().out)["event"] == "online"
        for number in range(traces.TRACES_MAX - 1):
            await broker.admin.trace(str(number), "lab")
        with pytest.raises(KittiwakeError, match="8 traces"):
            await follow(broker.admin, "lab", 0, False)
        monkeypatch.setattr(trace_buffer, "ENTRIES_MAX", 5)
        await lab.subscribe("n > 100")
        for number in range(20):
            await lab.publish({"n": number})
        document = await broker.admin.trace("0", "lab")
        assert len(document["entries"]) == 5
        assert document["omitted"] > 17
        monkeypatch.setattr(traces, "LEASE_MS", 0)
        async with deadline():
            while (await broker.admin.trace("late", "lab"))["refused"]:
                pass
