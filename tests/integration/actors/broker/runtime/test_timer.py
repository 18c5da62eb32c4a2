"""A process sleeps until its next deadline, and neither input nor a stall finds it unprepared."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from actors.broker.runtime import timer
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.timer import Timer, may_sleep, monotonic_ms
from actors.broker.runtime.transport import Identity
from cluster import connect
from cluster.config import config_from
from cluster.coordinator.routine import is_routine
from cluster.helpers.deadlines import SOON
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    OPERATOR,
    ClientClosed,
    OperatorRequest,
    Peer,
    Received,
    Relay,
)
from cluster.wire.codec import encode_message
from cluster.wire.lane import Lane
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import until


@conversation
async def test_all_shells_of_an_edge_sleep_and_input_finds_the_clock_up_to_date(tmp_path):
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        subscription = await client.subscribe("exists n")
        await client.publish({"n": 1})
        assert (await anext(subscription)).attributes == {"n": 1}
        (point,) = broker.supervisor.connection_points
        shells = [broker._shell, *broker.supervisor.shells.values()]
        await until(lambda: all(one._timer.is_asleep and one._timer.is_clock_stale for one in shells))
        now_ms = monotonic_ms()
        point.dispatch(ClientClosed(10**6))
        assert point.handler.machine.parts.clock.now_ms >= now_ms
        point.end_turn()
        assert not point._timer.is_asleep, "a tick follows the input"


@conversation
async def test_a_slice_does_not_sleep_while_it_owes_an_acknowledgement():
    machine = Mock(**{"handle.return_value": [], "deadline_ms.return_value": monotonic_ms() + 600_000})
    shell = Shell(Identity(ACCESS_POINT, 0, 1), b"secret", machine, failed=pytest.fail)
    shell.timed = machine
    await shell.listen("127.0.0.1")
    socket, sender = Mock(), Lane()
    shell.lanes._up(socket, Identity(CONNECTION_POINT, 1, 1), 0)
    await until(lambda: shell._timer.is_asleep)
    sender.connect(0)
    sender.send(encode_message(Relay(1, 1, 2, 1, True, 0, 0, b"", False)))
    shell.lanes._frames(socket, [b"".join(sender.poll())[4:]])
    await until(lambda: socket.write.called and shell._timer.is_asleep)
    sender.receive(b"".join(*socket.write.call_args.args)[4:])
    assert not sender.held
    await shell.stop()


@pytest.mark.parametrize(
    ("deadline_ms", "woken_ms", "ticked_ms", "slept_ms"),
    [
        (SOON, None, 1900, 0),
        (1500, None, 1500, 450),
        (1500, None, 4000, 450),
        (1500, 1200, 4000, 150),
        (1500, 1010, 1060, 0),
    ],
)
def test_only_the_planned_part_of_a_delay_is_a_sleep(monkeypatch, deadline_ms, woken_ms, ticked_ms, slept_ms):
    clock = SimpleNamespace(now_ms=1000)
    monkeypatch.setattr(timer, "monotonic_ms", lambda: clock.now_ms)

    async def scenario():
        one = Timer(lambda: None)
        one.set(deadline_ms)
        if woken_ms is not None:
            clock.now_ms = woken_ms
            one.wake()
        one.cancel()
        return one.take_slept_ms(ticked_ms)

    assert asyncio.run(scenario()) == slept_ms


@pytest.mark.parametrize(
    "sections",
    [
        {"timing": {"role_lost_ms": 1000}},
        {"timing": {"role_heartbeat_ms": 100}},
        {"timing": {"client_ping_ms": 750}},
        {"metrics": {"interval_ms": 500}},
        {"ray": {"address": "auto"}, "lanes": {"insecure": True}},
    ],
)
def test_short_intervals_and_several_machines_rule_out_sleeping(sections):
    assert may_sleep(config_from({}))
    assert not may_sleep(config_from(sections))


SLEEPER = """
import threading, time
from actors.broker.runtime.main_thread import main_thread

time.monotonic = lambda: 1200.0
main_thread.sleep_until_multiple(600)  # not allowed yet
main_thread.allow_sleep()
sleeps, real_sleep = [], time.sleep

def sleep(seconds):
    sleeps.append((threading.current_thread().name, round(seconds, -2)))
    main_thread.sleep_until_multiple(900)  # must not extend this sleep
    real_sleep(0.001)

time.sleep = sleep
threading.Thread(target=main_thread.sleep_until_multiple, args=(600,)).start()
while not sleeps:
    real_sleep(0.001)
print(sleeps)
"""


def test_another_thread_makes_the_main_thread_sleep_once():
    output = subprocess.run([sys.executable, "-c", SLEEPER], capture_output=True, text=True, timeout=60, check=True)
    assert output.stdout == "[('MainThread', 600.0)]\n"


def test_the_polls_of_the_services_are_routine_and_changes_are_not():
    def routine(command, arguments=b"{}"):
        return is_routine(Received(Peer(OPERATOR, 1), OperatorRequest(command, arguments)))

    assert [one for one in ("conditions", "sinks", "push", "pipeline", "service_load") if not routine(one)] == []
    assert not routine("conditions", b'{"action":"remove","name":"warm"}')
    assert not routine("scale")
