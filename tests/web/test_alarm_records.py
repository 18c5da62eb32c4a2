"""Past alarms, acknowledging many, and who may mute: in the console's requests and in `kittiwake alarm`."""

import asyncio
import json
import time

import msgspec
import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.services.web.console.alarms import acknowledgements, editor, history, records, rules, screen
from actors.services.web.console.alarms.muting import MuteRights
from actors.services.web.console.sharing import SharedAnswers
from actors.services.web.portal.alarm_log import ActiveAlarms, AlarmLog, AlarmResult
from cluster.client import connect
from cluster.users.document import Role
from cluster.users.permission import Permission
from tests.support.brokers.edge import edge_broker
from tests.support.clients.cli import without_name
from tests.support.waiting import deadline
from tests.web import fleet_site
from tests.web.alarm_support import alarms_become, console_as, until
from tests.web.fleet_site import WARM, fleet_of, truck

OWN = 'customer == "{user}"'
PUBLIC = '(condition == "city" and exists condition_scope)'
CITY = "temp is number then when max(temp) > 8 per all"
ONLY_WARM = {"conditions": {"warm": WARM}}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in ((screen, "ALARMS_FRESH_S", 0), (screen, "DETAILS_S", 30), (history, "PAUSE_S", 0.01)):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setitem(
        fleet_site.ROLES, "customer", {"receive": f"{OWN} or {PUBLIC}", "acknowledge": True, "past": "1d"}
    )


async def past_alarms(ask, count, **body):
    return (await until(ask, "alarm-history", lambda found: len(found["alarms"]) == count, **body))["alarms"]


async def until_recorded(fleet, count):
    async with deadline():
        while len(await records.RecordStore(fleet.broker.config).load(history.WHAT, history.RecordedAlarm)) < count:
            await asyncio.sleep(0.02)


def result(number, what, since=None, condition="warm", **attributes):
    payload = msgspec.msgpack.encode(attributes)
    return AlarmResult(condition, "T1", what, number, number, since or number, number, payload=payload)


def recorded(results, stored=(), capacity=100):
    """Return the stored records after a new ledger has taken these results."""
    ledger = history.AlarmLedger(dict(stored).values(), capacity)
    for one in results:
        ledger.add(one, 0, may_repeat=True)
    return {key: one for key, one in (dict(stored) | ledger.changes).items() if one}


def test_the_history_is_the_same_wherever_the_recorder_crashes():
    results = [result(1, "entered"), result(2, "silent"), result(3, "entered", since=1), result(4, "left")]
    results += [
        result(5, "entered"),
        result(6, "retired", state="silent"),
        result(7, "entered"),
        result(8, "restarted"),
    ]
    whole = recorded(results)
    assert [(one.first.since_s, one.ended_s, one.note) for one in whole.values()] == [
        *((1, 4, ""), (2, 6, "the device was retired"), (5, 7, "its end is unknown"), (7, None, "")),
    ]
    for written in range(len(results) + 1):
        for confirmed in range(written + 1):
            assert recorded(results[confirmed:], recorded(results[:written])) == whole


def test_a_flapping_condition_displaces_only_its_own_past_and_records_are_small():
    rare = [result(1, "entered", condition="rare", photo="x" * 60_000, temp=9), result(2, "left", condition="rare")]
    kept = list(recorded(rare + [result(at, "entered" if at % 2 else "left") for at in range(3, 21)], (), 3).values())
    assert [one.ended_s for one in kept] == [2, 18, 20]
    assert (kept[0].first.attributes(), kept[0].is_whole) == ({"temp": 9}, False)


@pytest.mark.parametrize(
    ("receive", "name", "text", "device", "expected"),
    [
        (OWN, "warm", WARM, {"truck": "T1"}, {"customer": "acme", "truck": "T1"}),
        (OWN, "warm", WARM, {}, {"customer": "acme"}),
        (OWN, "warm", WARM, {"customer": "bolt"}, None),
        (OWN, "for-bolt", f'customer == "bolt" and {WARM}', {"truck": "T1"}, None),
        (OWN, "warm", WARM.replace("customer, ", ""), {"customer": "acme", "truck": "T1"}, None),
        (f"{OWN} or {PUBLIC}", "city", CITY, {"customer": "acme"}, None),
        (f"{OWN} or {PUBLIC}", "city", WARM, {"customer": "acme"}, None),
        (f'{OWN} or customer == "city"', "warm", WARM, {"customer": "city"}, None),
        ('customer in ("{user}", "city")', "warm", WARM, {"customer": "acme"}, {"customer": "acme"}),
        ('customer in ("acme", "city")', "warm", WARM, {"customer": "city"}, None),
        (f'customer == "acme" or {PUBLIC}', "warm", WARM, {}, {"customer": "acme"}),
        ('truck starts_with "{user}-"', "warm", WARM, {"truck": "acme-1"}, {"truck": "acme-1"}),
        ('truck starts_with "{user}-"', "warm", WARM, {}, None),
    ],
)
def test_a_restricted_user_may_mute_only_what_is_wholly_its_own(receive, name, text, device, expected):
    rights = MuteRights(Permission("acme", "customer", Role(receive=receive, acknowledge=True)))
    assert rights.targets([rules.parsed(name, text, ())], device).get(name) == expected


def test_a_customer_is_not_shown_a_rule_that_names_others():
    acme = Permission("acme", "customer", Role(receive=OWN))
    texts = WARM, WARM.replace("8", "8 and customer != 17"), WARM.replace("8", '8 or owner == "bolt"'), CITY
    shown = [rules.rule_text(rules.parsed("warm", text, ()), acme) for text in texts]
    assert shown == ["when temp > 8 per customer, truck", "", "", ""]


@pytest.mark.full
async def test_two_writers_store_all_records_and_those_of_earlier_releases_are_read(tmp_path):
    async with edge_broker(tmp_path) as broker:
        stores = [records.RecordStore(broker.config) for _ in range(2)]
        old = [{at: (("warm", at, float(at)), "ana", 1.0, "all") for at in range(one, 600, 2)} for one in range(2)]
        await asyncio.gather(*(one.write(acknowledgements.WHAT, some) for one, some in zip(stores, old, strict=True)))
        found = await acknowledgements.Acknowledgements(stores[0], SharedAnswers()).records()
        assert [len(one) for one in found.values()] == [1] * 600
        assert acknowledgements.visible(found, result(7, "entered"), "all").by == "ana"


@pytest.mark.full
async def test_past_alarms_keep_their_acknowledgement_across_an_edit_and_a_time_without_web_server(tmp_path):
    async with fleet_of(tmp_path) as fleet:
        key, acme = [await console_as(fleet, user) for user in (None, "acme")]
        await key("condition-save", name="warm", text=WARM)
        await fleet.boss.publish_many(truck(name, 12) for name in ("acme-1", "acme-2", "bolt-1"))
        await until(acme, "alarms", lambda found: found["active"] == 2)
        assert await acme("alarm-acknowledge", search="", note="door open") == {"acknowledged": 2, "ended": 0}
        edit = {"name": "warm", "replace": True, "revision": (await key("conditions"))["conditions"][0]["revision"]}
        assert await key("condition-save", text=WARM.replace("8", "9"), severity="info", **edit) == {}
        assert (await key("condition-save", text=WARM, **edit))["changed"]["text"] == WARM.replace("8", "9")
        found = await alarms_become(
            key, {"warm acme, acme-1": "acme", "warm acme, acme-2": "acme", "warm bolt, bolt-1": None}
        )
        assert {one["severity"] for one in found.values()} == {"info"}
        others = [found["warm bolt, bolt-1"]["activation"]]
        assert await acme("alarm-acknowledge", activations=others) == {"acknowledged": 0, "ended": 1}
        await until_recorded(fleet, 3)

    async with edge_broker(tmp_path) as broker, connect(broker.url, user="boss", password="ssob") as boss:
        await boss.publish_many([truck("acme-1", 4), *(truck("bolt-2", temp) for temp in (20, 4) * 120)])

    async with fleet_of(tmp_path) as fleet:
        acme, bolt, portal = [await console_as(fleet, user) for user in ("acme", "bolt", "portal")]
        await until_recorded(fleet, 123)
        (own,) = await past_alarms(acme, 1)
        assert (own["key"], own["values"], own["acknowledged"]["note"]) == ("acme, acme-1", [["temp", 12]], "door open")
        first = await past_alarms(bolt, 100)
        rest = await past_alarms(bolt, 20, before_s=first[-1]["ended_s"])
        assert len({tuple(one["activation"]) for one in first + rest}) == 120
        assert "'past'" in (await portal("alarm-history"))["note"]


@pytest.mark.slow
async def test_a_customer_sees_its_devices_values_and_mutes_only_its_own_alarms(tmp_path):
    async with fleet_of(
        tmp_path, {"conditions": {"warm": WARM, "city": CITY}, "output": {"path": "output", "all": True}}
    ) as fleet:
        key, acme, bolt, portal = [await console_as(fleet, user) for user in (None, "acme", "bolt", "portal")]
        first = {"iccid": 8949020000123456162} | truck("acme-1", 9.5)
        await fleet.boss.publish_many([first, truck("bolt-1", 9), truck("acme-1", 25)])
        page = await until(acme, "alarms", lambda found: "['temp', 25" in str(found), device="acme, acme-1")
        (own,) = page["alarms"]
        assert (own["device"], own["values"]) == ("acme, acme-1", [["temp", 9.5], ["iccid", "8949020000123456162"]])
        assert page["thresholds"] == [{"condition": "warm", "attribute": "temp", "operator": ">", "value": 8}]

        everything, until_s = dict.fromkeys(("warm acme, acme-1", "warm bolt, bolt-1", "city")), time.time() + 3600
        found = await alarms_become(key, everything)
        await portal("alarm-mute", 403, condition="warm", until_s=until_s)
        await acme("alarm-mute", 403, condition="city", until_s=until_s)
        await acme("alarm-mute", 400, activation=found["warm bolt, bolt-1"]["activation"], until_s=until_s)
        await acme("alarm-mute", 400, device="bolt, bolt-1", until_s=until_s)
        for target in ({"device": "acme, acme-1"}, {"condition": "warm"}, {"activation": own["activation"]}):
            await acme("alarm-mute", until_s=until_s, note="workshop", **target)
            muted = {name: one["muted_until_s"] for name, one in (await alarms_become(key, everything)).items()}
            assert muted == everything | {"warm acme, acme-1": until_s}
            (mute,) = (await acme("alarms"))["mutes"]
            assert (await bolt("alarms"))["mutes"] == []
            await bolt("alarm-unmute", 400, id=mute["id"])
            await acme("alarm-unmute", id=mute["id"])


@pytest.mark.full
async def test_the_history_leaves_space_for_acknowledgements_and_ignores_forged_results(tmp_path):
    async with fleet_of(tmp_path, ONLY_WARM | {"valid": {"publications": 160}}) as fleet:
        key = await console_as(fleet)
        await fleet.boss.publish(truck("bolt-1", 9))
        await until_recorded(fleet, 1)
        await fleet.boss.publish({"condition": "warm", "what": "left", "since": "never", "at": "noon"})
        await fleet.boss.publish_many(truck("acme-1", temp) for number in range(60) for temp in (10 + number, 4))
        found = await until(key, "alarm-history", lambda found: "['temp', 69" in str(found))
        assert (len(found["alarms"]), found["note"].partition(",")[0]) == (5, "The history keeps 5 alarms")
        assert (await key("alarm-acknowledge", search="bolt"))["acknowledged"] == 1


@pytest.mark.full
async def test_a_draft_names_its_sinks_only_to_operators(tmp_path):
    sinks = {"chat": {"filter": 'condition == "warm"', "webhook": {"url": "http://127.0.0.1:9/"}}}  # it is not started
    async with fleet_of(tmp_path, {"sinks": sinks}) as fleet:
        key, acme = [await console_as(fleet, user) for user in (None, "acme")]
        assert (await key("condition-check", name="warm", text=WARM))["has_sink"] is None
        row = {"state": "running", "kind": "webhook", "client_id": "kittiwake/chat", "filter": sinks["chat"]["filter"]}
        await fleet.broker.admin.sinks({"revision": "", "sinks": {"chat": row}})
        await until(key, "condition-check", lambda found: found["has_sink"], name="warm", text=WARM)
        for ask, name, expected in ((key, "warm", ["chat"]), (key, "cold", []), (acme, "warm", [])):
            found = await ask("condition-check", name=name, text=WARM)
            assert ([one["name"] for one in found["sinks"]], found["has_sink"]) == (expected, name == "warm")


@pytest.mark.full
async def test_only_its_user_sees_the_progress_of_a_trial(tmp_path, monkeypatch):
    finished = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(editor.Trial, "run", lambda *_: finished)
    async with fleet_of(tmp_path) as fleet:
        acme, bolt = [await console_as(fleet, user) for user in ("acme", "bolt")]
        trial = asyncio.create_task(acme("condition-trial", name="warm", text=WARM))
        await until(acme, "condition-trial-progress", lambda found: 0 < found["share"] <= 1)
        assert await bolt("condition-trial-progress") == {"share": 0}
        finished.set_result({})
        await trial
        assert await acme("condition-trial-progress") == {"share": 0}


@pytest.mark.full
async def test_critical_alarms_come_first_and_a_past_alarm_keeps_its_severity(tmp_path):
    async with fleet_of(tmp_path, ONLY_WARM) as fleet:
        key, hot = await console_as(fleet), {"name": "hot", "text": WARM.replace("8", "20")}
        await key("condition-save", severity="critical", **hot)
        await fleet.boss.publish(truck("acme-1", 30))
        await until_recorded(fleet, 2)
        await fleet.boss.publish(truck("acme-2", 9))
        found = await until(key, "alarms", lambda found: found["active"] == 3)
        assert (found["critical"], found["alarms"][0]["condition"]) == (1, "hot")
        assert (await key("alarm-acknowledge", search="Critical"))["acknowledged"] == 1
        await fleet.boss.publish(truck("acme-1", 4))
        await key("condition-save", severity="info", replace=True, **hot)
        assert (await past_alarms(key, 1, search="critical"))[0]["severity"] == "critical"


@pytest.mark.slow
async def test_the_command_lists_acknowledges_and_mutes(tmp_path, monkeypatch):
    for name in ("arm", "disarm"):  # the command runs in a thread
        monkeypatch.setattr(f"actors.tools.commands.running.SignalHandlers.{name}", lambda _: None)

    async def alarm(*words, code=0):
        words = ["alarm", *words, "--config", str(fleet.broker.config.directory)]
        done = await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False)
        assert done.exit_code == code, done.output
        return without_name(done.output)

    async with fleet_of(tmp_path, ONLY_WARM) as fleet:
        await fleet.boss.publish_many(truck(f"acme-{number}", 9) for number in range(110))
        await until_recorded(fleet, 110)
        assert await alarm("acknowledge", "warm", "acme, acme-1", "--note", "seen") == "1 acknowledged\n"
        assert "109 acknowledged, 1 already" in await alarm("acknowledge", "warm")
        assert "no active alarm for 'T9'" in await alarm("acknowledge", "warm", "T9", code=1)
        await alarm("mute", "--for", "1h", code=2)
        await alarm("mute", "truck=acme-2", "--until", "soon", code=2)
        mute = (await alarm("mute", "truck=acme-2", "--for", "1h")).split()[-1]
        assert "truck=acme-2" in await alarm("mutes")
        listed = json.loads(await alarm("list", "--json"))
        assert (len(listed), [one["key"] for one in listed if one["muted_until_s"]]) == (110, ["acme, acme-2"])
        await alarm("unmute", mute)
        assert await alarm("mutes") == "nothing is muted\n"
        assert "warning: no listed device" in await alarm("mute", "truk=acme-2", "--until", "18:00")
        await fleet.boss.publish(truck("acme-1", 4))
        async with deadline():
            while "acme-1" not in (past := await alarm("history")):
                await asyncio.sleep(0.02)
        assert "(command line): seen" in past


def test_a_start_with_a_new_severity_adds_no_past_alarm_to_the_map():
    log, active = AlarmLog(), ActiveAlarms()
    for one in result(1, "entered"), result(2, "entered", since=1):
        log.add(one)
        active.add(one)
    assert log.ended(active, 3) == []
