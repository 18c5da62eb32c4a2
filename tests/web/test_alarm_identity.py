"""Alarms whose keys print alike stay apart, and the records of earlier releases still find their alarms."""

import asyncio
import json
import shlex
import time

import msgspec
import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.services.web.console.alarms import screen
from actors.services.web.console.alarms.acknowledgements import Acknowledgement, visible
from actors.services.web.console.alarms.history import AlarmLedger, RecordedAlarm
from actors.services.web.portal.alarm_log import AlarmResult
from cluster.conditions.alarms import typed_key
from tests.web.alarm_support import console_as, until
from tests.web.fleet_site import fleet_of

RULE = "temp is number then when temp > 8 per van"


def result(key, what, at_s, since_s):
    payload = msgspec.msgpack.encode({"key": key})
    return AlarmResult("c", str(key), what, at_s, int(at_s), since_s, at_s, payload=payload, typed_key=typed_key(key))


def test_an_end_closes_the_older_record_with_its_typed_key():
    old = msgspec.json.encode((result(55, "entered", 1.0, 1.0)[:10], True, (1.0, 1), None, ""))
    ledger = AlarmLedger([msgspec.json.decode(old, type=RecordedAlarm)], 10)
    for one in (result("55", "entered", 2.0, 2.0), result(55, "left", 3.0, 3.0)):
        ledger.add(one, 0, may_repeat=False)
    assert [(one.first.at_s, one.ended_s) for one in ledger.alarms()] == [(2, None), (1, 3)]
    assert ledger.changes["c", "55", "entered", 1.0, 1].ended_s == 3  # it replaces the stored record


def test_an_older_acknowledgement_survives_an_edit_but_covers_no_silence_or_escalation():
    old = msgspec.json.decode(b'[["c", 1, 1.0], "ana", 2.0, "all", "", ["c", "55", 1.0]]', type=Acknowledgement)
    records = {old.printed: {(0, 0): old}}
    assert visible(records, result(55, "entered", 5.0, 1.0), "all") == old
    assert visible(records, result(55, "entered", 5.0, 1.0), "all", "critical") is None
    assert visible(records, result(55, "silent", 9.0, 1.0), "all") is None


@pytest.mark.slow
async def test_the_commands_name_a_key_alike_and_with_its_type(tmp_path, monkeypatch):
    for name in ("arm", "disarm"):  # the command runs in a thread
        monkeypatch.setattr(f"actors.tools.commands.running.SignalHandlers.{name}", lambda _: None)

    async def alarm(words, command="alarm"):
        words = [command, *words.split(), "--config", str(fleet.broker.config.directory)]
        return (await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)).output

    async with fleet_of(tmp_path, {"conditions": {"c": RULE}}) as fleet:
        await fleet.boss.publish_many({"van": one, "temp": 9} for one in (55, "55", "7"))
        await until(await console_as(fleet), "alarms", lambda found: found["active"] == 3)
        assert {"KIND", "when", "van=55", 'van="55"'} <= set(shlex.split(await alarm("list")))
        for words in ('acknowledge c van="55"', "acknowledge c van=7", "mute van=55 --for 1h", "mute van=7 --for 1h"):
            await alarm(words)
        rows = json.loads(await alarm("list --json"))
        assert {one["per"]["van"] for one in rows if one["acknowledged"]} == {"55", "7"}
        assert {one["per"]["van"] for one in rows if one["muted_until_s"]} == {55, "7"}
        assert "no active alarm for 'van=9'" in await alarm("acknowledge c van=9")
        for words in ("acknowledge c van=55 van=7", "mute van=55 van=7 --for 1h"):
            assert "'van' has several values" in await alarm(words)
        await alarm("mute van=7 --condition c --for 1h")
        assert "running, partly muted" in await alarm("list", "condition")
        assert "for van=7 until" in await alarm("show c", "condition")
        await alarm("mute --condition c --for 1h")
        assert "running, muted until" in await alarm("list", "condition")


@pytest.mark.slow
async def test_the_mute_of_a_device_that_its_topic_names_covers_the_keys_that_only_it_has(tmp_path, monkeypatch):
    monkeypatch.setattr(screen, "ALARMS_FRESH_S", 0)
    conditions = {"own": RULE, "group": RULE.replace("van", "depot")}
    async with fleet_of(tmp_path, {"conditions": conditions, "output": {"path": "output", "all": True}}) as fleet:
        key = await console_as(fleet)
        await fleet.boss.publish_many({"topic": f"vans/{one}", "van": one, "depot": "d", "temp": 9} for one in "ab")
        await until(
            key, "alarms", lambda found: {one["device"] for one in found["alarms"]} == {"vans/a", "vans/b", None}
        )
        await key("alarm-mute", device="vans/a", until_s=time.time() + 600)
        found = await until(key, "alarms", lambda found: found["mutes"])
        assert [one["key"] for one in found["alarms"] if one["muted_until_s"]] == ["a"]
