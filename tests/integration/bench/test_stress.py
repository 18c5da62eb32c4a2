"""`bench.stress`: each case at its small size, and what it reports of a broker that fails."""

import asyncio
import json
import os
import signal

import pytest

from bench.stress import command
from bench.stress.clients import PADDING, Receiver
from bench.stress.command import CASES, Case
from bench.stress.run import Outcome
from tests.support.outside import needs_programs


def outcome_of(capsys, case, broker, *options):
    status = command.main([case, "--small", "--json", "--brokers", broker, *options])
    [outcome] = json.loads(capsys.readouterr().out)["cases"][case][broker]
    assert status == (broker == "kittiwake" and outcome["failure"] is not None)
    return Outcome(**outcome)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("case", ["file", "file-kill", "offline", "one-at-a-time", "forgotten", "uploads"])
def test_kittiwake_passes_the_case(case, capsys):
    outcome = outcome_of(capsys, case, "kittiwake")
    assert outcome.failure is None
    assert outcome.results


@pytest.mark.full
@pytest.mark.parametrize("case", ["file", "offline", "one-at-a-time", "forgotten", "uploads"])
def test_mosquitto_passes_the_case(case, capsys):
    needs_programs("mosquitto")
    assert outcome_of(capsys, case, "mosquitto").failure is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "title"), [("storm", "the storm's readings/s"), ("window", "the subscriber's fleet, readings/s")]
)
def test_the_ledger_of_a_flood_balances(case, title, capsys):
    outcome = outcome_of(capsys, case, "kittiwake")
    assert outcome.failure is None
    assert title in outcome.results


@pytest.mark.slow
def test_rabbitmq_delivers_one_message_at_a_time(capsys):
    needs_programs("rabbitmq-server")
    assert outcome_of(capsys, "one-at-a-time", "rabbitmq").failure is None


async def crash(run, publisher):
    os.kill(run.server.broker.root_pid, signal.SIGKILL)
    await asyncio.Event().wait()


async def hang(run, publisher):
    os.kill(run.server.broker.root_pid, signal.SIGSTOP)
    run.patience_s = 0.1
    publisher.publish("all/settings")
    await run.acknowledged(publisher)


async def lose(run, publisher):
    publisher.publish("elsewhere")
    await run.acknowledged(publisher)


async def alter(run, publisher):
    publisher.send(publisher.encode("all/settings", 500_000).replace(PADDING[400_000:400_016], bytes(16)))
    await run.delivered(1)


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "failure"),
    [
        (crash, "the broker has crashed"),
        (hang, "a message was not acknowledged, and nothing happened for 0.1 s"),
        (lose, "1 missed of 1 messages"),
        (alter, " corrupt of "),
    ],
)
def test_a_fault_is_reported_with_the_measurements_until_then(fault, failure, capsys, monkeypatch):
    async def case(run):
        await run.start()
        receivers = [Receiver(run.crowd, "device", "all/#")]
        await run.subscribe(receivers, stay=True)
        [publisher] = await run.publishers(1)
        with run.metering():
            await fault(run, publisher)
        run.audit([publisher], receivers)

    monkeypatch.setitem(CASES, "fault", Case(case, ""))
    outcome = outcome_of(capsys, "fault", "kittiwake")
    assert failure in outcome.failure
    assert "more memory, MB" in outcome.results


def test_the_table_has_the_median_the_range_and_the_reason_of_a_failure():
    rounds = [Outcome({"CPU time, s": seconds}, None) for seconds in (3, 1, 2)]
    assert command.table({"file": {"kittiwake": rounds, "baseline": [Outcome({}, "it hangs")]}}).splitlines() == [
        "| case | measurement | kittiwake | baseline |",
        "| --- | --- | --- | --- |",
        "| `file` | ledger | all arrived | failed: it hangs |",
        "|  | CPU time, s | 2 (1 to 3) |  |",
    ]
