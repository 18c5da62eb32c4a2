"""The mixed fleet against Mosquitto, which validates the ledger, and against `kittiwake edge`."""

import asyncio
import json
import math
import ssl

import msgspec
import pytest

from bench.common.brokers import command_of, command_process
from bench.common.certificates import certificates
from bench.common.servers import LOOPBACK, serving, unused_port
from bench.fleet.mixed import MixedFleet, main
from tests.support.outside import needs_programs
from tests.support.waiting import until


def mosquitto(port):
    needs_programs("mosquitto")
    return serving(command_of("mosquitto", port), (LOOPBACK, port))


async def passed(fleet):
    verdict = await fleet.settle()
    assert not verdict.faults, str(verdict)
    return verdict


@pytest.mark.full
def test_mosquitto_passes_with_outages_and_reconnects():
    async def scenario(port):
        async with MixedFleet(port, rate=math.inf) as fleet:
            await fleet.run(rounds=5)
            counts = (await passed(fleet)).counts
            assert counts["delivered"] == counts["sent"] > 5 * len(fleet.names)
            for name in fleet.names:
                fleet.power_off(name)
                fleet.command(name)
            counts = (await passed(fleet)).counts
            assert (counts["wills"], counts["queued"], counts["excused"]) == (48, 24, 24)
            for name in fleet.names:
                fleet.power_on(name)
            assert (await passed(fleet)).counts["queued"] == 0
            await fleet.run(rounds=2)
            fleet.reconnect()
            await fleet.run(rounds=2)
            counts = (await passed(fleet)).counts
            assert counts["wills"] == counts["reconnects"] == 48 + 60

    with mosquitto(port := unused_port()):
        asyncio.run(scenario(port))


@pytest.mark.full
def test_a_clean_reconnect_over_tls_publishes_no_will_and_readings_are_timed(tmp_path):
    files, authority = certificates(str(tmp_path))
    tls, port = ssl.create_default_context(cafile=authority), unused_port()
    settings = {"client_port": {"port": 0, "tls": msgspec.to_builtins(files)}, "mqtt": {"port": port}}

    async def scenario():
        async with (
            command_process("edge", str(tmp_path), **settings),
            MixedFleet(port, 18, host="localhost", tls=tls) as fleet,
        ):
            await passed(fleet)
            await fleet.reconnect_cleanly(0)
            await passed(fleet)
            await fleet.run(rounds=1)
            counts = (await passed(fleet)).counts
        assert (counts["wills"], counts["reconnects"]) == (0, len(fleet.clients))
        readings = [one for one in fleet.ledger.entries if one.message.kind == "reading"]
        assert len(fleet.ledger.latencies["delivery"]) == len(readings) > 0
        assert len(fleet.ledger.latencies["puback"]) == sum(one.sender.qos for one in readings)

    asyncio.run(scenario())


def test_a_broker_without_persistence_loses_sessions_and_commands():
    async def scenario(port, broker):
        async with MixedFleet(port, 18) as fleet:
            away = next(one.profile for one in fleet.clients if one.profile.persistent and not one.profile.bridge)
            fleet.power_off(name := away.devices[0].name)
            fleet.command(name)
            await passed(fleet)
            broker.kill()
            broker.wait()
            with mosquitto(port):
                fleet.power_on(name)
                await until(lambda: all(one.logins > 1 for one in fleet.ledger.accounts.values()))
                verdict = fleet.ledger.verdict()
        assert (verdict.counts["lost_sessions"], verdict.by_kind["lost", "command"]) == (7, 1)

    with mosquitto(port := unused_port()) as broker:
        asyncio.run(scenario(port, broker))


@pytest.mark.full
def test_the_command_can_run_twice_against_one_broker(capsys):
    with mosquitto(port := unused_port()):
        words = ["--port", str(port), "--devices", "18", "--seconds", "0.3"]
        assert main(words) == 0
        assert capsys.readouterr().out.endswith("PASSED\n")
        assert main([*words, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["wills"] == 4


def test_the_command_ends_without_a_broker():
    with pytest.raises(SystemExit, match="no login at"):
        main(["--port", str(unused_port()), "--devices", "1", "--timeout", "0.1"])


@pytest.mark.full
def test_an_edge_that_is_killed_under_load_loses_nothing(tmp_path):
    async def scenario(port):
        def edge():
            return command_process("edge", str(tmp_path), mqtt={"port": port})

        async with edge() as (process, _), MixedFleet(port, backoff_max_s=1) as fleet:
            for name in fleet.names[:18]:
                fleet.power_off(name)
                fleet.command(name)
            before = (await passed(fleet)).counts
            assert before["queued"] > 0
            traffic = asyncio.create_task(fleet.run(rounds=6))
            await until(lambda: len(fleet.ledger.entries) > before["sent"] + 200)
            process.kill()
            process.wait()
            async with edge():
                for name in fleet.names[:18]:
                    fleet.power_on(name)
                await traffic
                restarted = (await passed(fleet)).counts
                await fleet.run(rounds=2)
                counts = (await passed(fleet)).counts
        assert counts["delivered"] - restarted["delivered"] >= counts["sent"] - restarted["sent"] > 0
        assert counts["reconnects"] >= len(fleet.clients)
        assert counts["queued"] == counts["refused"] == 0

    asyncio.run(scenario(unused_port()))


@pytest.mark.full
def test_devices_that_keep_reconnecting_miss_nothing():
    async def exercise(port):
        async with MixedFleet(port, 18, all_persistent=True) as fleet:
            traffic = asyncio.create_task(fleet.run())
            await fleet.keep_reconnecting(100, lambda: fleet.planned_reconnects >= 10)
            traffic.cancel()
            counts = (await passed(fleet)).counts
            assert (counts["reconnects"], counts["excused"], counts["wills"]) == (fleet.planned_reconnects, 0, 0)

    with mosquitto(port := unused_port()):
        asyncio.run(exercise(port))
