"""A reading that a rule skips is counted, reported to the rule's owner, and explained."""

import asyncio
import json
import sys
from subprocess import PIPE

import pytest

from actors.tools.commands.status import rules_line
from cluster.client import connect
from cluster.messages import Log
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.brokers.shells import sockets
from tests.support.cluster.faults import gauge
from tests.support.conversation import conversation
from tests.support.rules.cases import MIDNIGHT_S, SimulatedCluster
from tests.support.waiting import until

RULE = "true then when temp > 8 per k at time"
GOOD = {"k": "A", "temp": 4, "time": MIDNIGHT_S}
UNTIMED = GOOD | {"time": "noon"}
SKIPPED = {
    "no_key": ({"temp": 9, "time": MIDNIGHT_S}, "k is missing"),
    "no_time": (UNTIMED, 'time is "noon"'),
    "no_value": (GOOD | {"temp": "unavailable"}, 'temp is "unavailable"'),
    "future": (GOOD | {"time": MIDNIGHT_S + 3600}, "3,600.0 s ahead"),
    "late": (GOOD | {"time": MIDNIGHT_S - 5}, "5.0 s before"),
}


@pytest.mark.parametrize("mode", ["plain", "durable", "shared"])
@conversation
async def test_each_reason_is_counted_and_reported(mode, caplog):
    async with SimulatedCluster() as cluster, cluster.connect("lab", durable=mode == "durable") as lab:
        alarms = await lab.subscribe(RULE + " shared" * (mode == "shared"))
        await lab.publish_many([GOOD, *(reading for reading, _ in SKIPPED.values())])
        await cluster.wait_until(2)
        assert alarms.skipped == dict.fromkeys(SKIPPED, 1)
        assert [gauge(cluster, f"rule_skipped_{reason}") for reason in SKIPPED] == [1] * len(SKIPPED)
        assert all(detail in caplog.text for _, detail in SKIPPED.values())
        assert "skipped: 1 no_key, 1 no_time, 1 no_value, 1 future, 1 late" in rules_line(cluster.status())[0]
        await lab.publish(GOOD | {"temp": 9})
        alarm = await anext(alarms)
        assert (alarm.what, alarm.number) == ("entered", 1)


@pytest.mark.full
@conversation
async def test_sub_prints_a_notice_on_stderr_and_only_results_on_stdout():
    async with sockets() as cluster, connect(cluster.doors[0]) as roof:
        command = "-c", "from actors.cli import main; main()", "sub", "--url", cluster.doors[0], "--limit", "1", RULE
        sub = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=PIPE, stderr=PIPE)
        assert await sub.stderr.readline() == b"subscribed\n"
        await roof.publish(UNTIMED)
        assert b'skipped 1 reading (no_time): time is "noon"' in await sub.stderr.readline()
        await roof.publish(GOOD | {"temp": 9})
        assert json.loads((await sub.communicate())[0])["what"] == "entered"


@conversation
async def test_why_gives_the_reason_and_not_the_state_of_another_key():
    async with SimulatedCluster() as cluster, cluster.connect("lab") as lab:
        await lab.subscribe(RULE)
        await lab.publish_many([GOOD, GOOD | {"k": "B", "temp": 12}])
        for sequence, (reason, (reading, detail)) in enumerate(SKIPPED.items(), 3):
            await lab.publish(reading)
            why = await cluster.admin.why(reading, client_id="lab", number=0, publisher="lab", sequence=sequence)
            assert why["delivery"]["code"] == "skipped"
            assert f"({reason})" in why["delivery"]["detail"]
            assert detail in why["delivery"]["detail"]


@conversation
async def test_notices_become_rarer_and_lose_no_count(caplog):
    async with SimulatedCluster() as cluster, cluster.connect("lab") as lab:
        alarms = await lab.subscribe(RULE)
        for second in range(0, 300, 10):
            await lab.publish(UNTIMED)
            await cluster.wait_until(second + 10)
        assert caplog.text.count("(no_time)") == 3
        await cluster.wait_until(500)
        assert alarms.skipped == {"no_time": 30}


@conversation
async def test_an_offline_durable_subscriber_gets_the_notice_when_it_returns():
    async with SimulatedCluster() as cluster, cluster.connect("p") as publisher:
        async with cluster.connect("lab", durable=True) as lab:
            await lab.subscribe(RULE)
        await publisher.publish_many([UNTIMED] * 2)
        await cluster.wait_until(10)
        async with cluster.connect("lab", durable=True) as lab:
            alarms = await lab.subscribe(RULE)
            await cluster.wait_until(12)
            assert alarms.skipped == {"no_time": 2}


@conversation
async def test_a_client_that_does_not_ask_for_notices_gets_none(monkeypatch):
    monkeypatch.setattr(
        "cluster.client.core.protocol.Hello", lambda *given, skips, **more: frames.Hello(*given, **more)
    )
    async with SimulatedCluster() as cluster, cluster.connect("lab") as lab:
        alarms = await lab.subscribe(RULE)
        await lab.publish(UNTIMED)
        await cluster.wait_until(2)
        assert (gauge(cluster, "rule_skipped"), alarms.skipped) == (1, {})


@conversation
async def test_the_operator_is_notified_for_a_named_condition():
    async with SimulatedCluster() as cluster, cluster.connect("lab") as lab:
        logged = []
        cluster._assembly.instruct = lambda _, given: logged.extend(one for one in given if type(one) is Log) or given
        await lab.define("warm", RULE)
        await lab.publish(UNTIMED)
        await cluster.wait_until(2)
        assert [one.text.partition(",")[0] for one in logged if not one.is_change] == [
            'condition warm: the rule skipped 1 reading (no_time): time is "noon"'
        ]


@pytest.mark.full
@conversation
async def test_a_shared_rule_notifies_its_subscribers_at_every_connection_point():
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect("a") as one,
        cluster.connect("b", connection_point=1) as other,
    ):
        streams = [await client.subscribe(f"{RULE} shared") for client in (one, other)]
        await one.publish(UNTIMED)
        await until(lambda: all(stream.skipped == {"no_time": 1} for stream in streams))


@pytest.mark.parametrize(
    ("rule", "hint"),
    [
        ("when tmp > 8 per truck", "none has tmp. Did you mean temp?"),
        ("when temp > 8 per truk", "none has truk. Did you mean truck?"),
        ("silent 1m per truck at tim", "none has tim. Did you mean time?"),
        ("show mean(truck) every 1m", "truck is text in all of 2 readings"),
        ("top 1 by temp desc within 1m distinct trucks", "Did you mean truck?"),
        ("when missing door and last(truck) == 'T1' and count(truck, 1m) > 1 per truck at time", ""),
    ],
)
@pytest.mark.parametrize("shared", ["", " shared"])
@conversation
async def test_fit_checks_the_attributes_of_the_rule(rule, hint, shared):
    async with SimulatedCluster() as cluster, cluster.connect("lab") as lab:
        alarms = await lab.subscribe(f"temp > 0 then {rule}{shared}")
        await lab.publish_many([{"truck": "T1", "temp": 12, "time": "2026-01-01"}] * 2)
        await cluster.wait_until(5)
        fit = await alarms.fit()
        assert fit.possible == (not hint)
        assert fit.readings == 2 or shared  # the results of a shared rule are publications too
        assert hint in str(fit)
