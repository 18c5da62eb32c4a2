"""A sink that is behind applies the mutes that were in force when each alarm happened."""

import asyncio

import pytest

from actors.services.sinks import consumer, muting
from cluster import connect
from cluster.client import Notification
from tests.integration.actors.services.sinks.alarms_support import RULE, broker_for, mute, report, sent
from tests.support.sinks import Receiver, running
from tests.support.waiting import until


@pytest.mark.full
@pytest.mark.parametrize("filter", ["exists condition", "exists condition and what == 'entered'", RULE])
def test_only_the_alarms_that_outlasted_a_mute_are_sent_after_an_outage(tmp_path, monkeypatch, filter):
    monkeypatch.setattr(consumer, "IDLE_S", 0.1)
    monkeypatch.setattr(muting, "POLL_S", 0.02)

    async def scenario():
        async with (
            Receiver(lambda _: 503) as receiver,
            broker_for(tmp_path, receiver, filter) as broker,
            running(broker, "a") as sink,
        ):
            await report(broker, 9, "first")
            await until(lambda: receiver.requests)
            async with connect(broker.url) as client:
                ends = await client.subscribe("condition == 'warm' and what == 'left'")
                muted = await mute(broker)
                await report(broker, 9, "within", "longer", "active")
                await report(broker, 1, "within")
                await anext(ends)
                await broker.admin.unmute(muted)
                await report(broker, 1, "longer")
                await anext(ends)
            await asyncio.sleep(muting.CACHED_S)
            receiver.respond = lambda _: 200
            await until(lambda: ("active", "entered") in sent(receiver) and not sink.report()["held"])
            return sent(receiver)

    ends = [] if "entered" in filter else [("longer", "left")]
    assert sorted(asyncio.run(scenario())) == [*((one, "entered") for one in ("active", "first", "longer")), *ends]


@pytest.mark.full
def test_an_alarm_that_began_before_a_mute_gets_its_end_after_a_change_of_severity(tmp_path):
    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, "condition == 'c' and condition_severity != 'info'") as broker,
            running(broker, "a") as sink,
        ):
            await broker.admin.define("c", RULE, severity="warning")
            await report(broker, 9, "before")
            await until(lambda: receiver.accepted)
            for truck in ("before", "within"):
                await mute(broker, "c", {"truck": truck})
            await report(broker, 9, "within")
            await broker.admin.define("c", RULE, replace=True, severity="critical")
            await until(lambda: sink.report()["held"] == 2)
            await report(broker, 1, "before", "within")
            await report(broker, 9, "last")
            await until(lambda: ("last", "entered") in sent(receiver))
        assert sent(receiver)[:-1] == [("before", "entered"), ("before", "left"), ("before", "left")]
        assert ["condition_note" in one.attributes for one in receiver.accepted[1:3]] == [True, False]

    asyncio.run(scenario())


@pytest.mark.full
@pytest.mark.parametrize(("test", "expected"), [("!= 'info'", ["entered", "left", "left"]), ("== 'critical'", [])])
def test_a_restart_within_a_muted_change_of_severity_loses_and_adds_no_end(tmp_path, monkeypatch, test, expected):
    write, stalled = muting.MutingDestination.write, []

    async def write_until_the_new_start(self, batch):
        if batch[0].attributes["condition_severity"] == "critical":
            stalled.append(batch)
            await asyncio.Future()
        return await write(self, batch)

    async def scenario():
        filter = f"condition == 'c' and condition_severity {test}"
        async with Receiver() as receiver, broker_for(tmp_path, receiver, filter) as broker:
            monkeypatch.setattr(muting.MutingDestination, "write", write_until_the_new_start)
            async with running(broker, "a") as sink:
                await broker.admin.define("c", RULE, severity="warning")
                await report(broker, 9, "before")
                await until(lambda: receiver.accepted or not expected)
                for truck in ("before", "within"):
                    await mute(broker, "c", {"truck": truck})
                await report(broker, 9, "within")
                await broker.admin.define("c", RULE, replace=True, severity="critical")
                await until(lambda: stalled)
            monkeypatch.setattr(muting.MutingDestination, "write", write)
            # As if the new starts had not left the broker before the restart.
            monkeypatch.setattr(Notification, "redelivered", property(lambda _: False, lambda *_: None))
            async with running(broker, "a") as sink:
                await until(lambda: sink.report()["held"] == 2)
                await report(broker, 1, "before", "within")
                await report(broker, 9, "last")
                await until(lambda: ("last", "entered") in sent(receiver))
        assert sent(receiver)[:-1] == [("before", what) for what in expected]

    asyncio.run(scenario())


@pytest.mark.full
@pytest.mark.parametrize("filter", ["condition == 'c'", "condition == 'c' and what == 'entered'"])
def test_removing_a_muted_condition_sends_none_of_its_alarms_and_all_of_its_successor(tmp_path, monkeypatch, filter):
    monkeypatch.setattr(muting, "POLL_S", 0.02)

    async def scenario():
        async with (
            Receiver() as receiver,
            broker_for(tmp_path, receiver, filter) as broker,
            running(broker, "a") as sink,
        ):
            await broker.admin.define("c", RULE)
            await mute(broker, "c")
            await report(broker, 9, "former", "both")
            await until(lambda: sink.report()["held"] == 2)
            await broker.admin.undefine("c")
            await broker.admin.define("c", RULE)
            await asyncio.sleep(muting.CACHED_S)
            await report(broker, 9, "both", "new")
            await until(lambda: {("both", "entered"), ("new", "entered")} <= set(sent(receiver)))
        assert sorted(one for one in sent(receiver) if one[0]) == [("both", "entered"), ("new", "entered")]

    asyncio.run(scenario())
