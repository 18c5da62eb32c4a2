"""What a real Alertmanager sends to its own receiver about the alarms of a sink."""

import asyncio
import contextlib
import json
import time

import pytest

from bench.common.servers import unused_port
from tests.integration.actors.services.sinks.alarms_support import RULE, report
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, alertmanager, publish, running, until_alerts
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def paged(directory, rule=RULE, resend_s=0.1):
    port = unused_port()
    own = {"url": f"http://127.0.0.1:{port}", "resend_s": resend_s}
    sinks = {"a": {"filter": "exists condition", "alertmanager": own}}
    async with Receiver() as pager, edge_broker(directory, sinks=sinks) as broker:
        await broker.admin.define("c", rule)
        yield broker, port, pager


def pages(pager):
    bodies = (json.loads(one.body) for one in pager.accepted)
    return [[(one["labels"]["key"], one["status"]) for one in body["alerts"]] for body in bodies]


def test_200_stations_that_fall_silent_together_give_one_notification(tmp_path):
    async def scenario():
        async with (
            paged(tmp_path, "exists station then silent 1s per station", 30) as (broker, port, pager),
            alertmanager(tmp_path, port, pager.url),
            running(broker, "a"),
        ):
            # A gateway's stamp makes the last readings older than `group_wait`, as a longer `silent` would.
            await publish(broker, [{"station": one, "edge.time": time.time() - 600} for one in range(200)])
            await until(lambda: pager.accepted)
        return pages(pager)

    assert [len(one) for one in asyncio.run(scenario())] == [200]


@conversation
async def test_an_end_reaches_the_receiver_although_alertmanager_restarts_before_sending_it(tmp_path):
    async with paged(tmp_path) as (broker, port, pager), running(broker, "a") as sink:
        async with alertmanager(tmp_path, port, pager.url, group_wait="0s"):
            await report(broker, 9, "a")
            await until(lambda: pager.accepted)
            await report(broker, 1, "a")
            await until(lambda: sink.progress.delivered == 2)
        async with alertmanager(tmp_path, port, pager.url, group_wait="0s"):
            await until(lambda: len(pager.accepted) == 2)
    assert pages(pager) == [[("a", "firing")], [("a", "resolved")]]


@conversation
async def test_an_alarm_that_ends_within_group_wait_is_never_reported_as_firing(tmp_path):
    async with (
        paged(tmp_path) as (broker, port, pager),
        alertmanager(tmp_path, port, pager.url, group_wait="3s"),
        running(broker, "a"),
    ):
        await publish(broker, [{"truck": one, "temp": temp} for one, temp in (("a", 9), ("b", 9), ("b", 1))])
        await until(lambda: pager.accepted)
    assert ("a", "firing") in pages(pager)[0]
    assert ("b", "firing") not in pages(pager)[0]


@conversation
async def test_a_change_of_severity_while_the_sink_is_stopped_leaves_one_alert(tmp_path):
    async with paged(tmp_path) as (broker, port, _), alertmanager(tmp_path, port):
        await report(broker, 9, "a")
        for severity in "warning", "critical", "warning":
            await broker.admin.define("c", RULE, replace=True, severity=severity)
            async with running(broker, "a"):
                await until_alerts(
                    port, lambda labels, wanted=severity: [one["severity"] for one in labels] == [wanted]
                )
