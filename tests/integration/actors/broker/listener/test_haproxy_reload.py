"""The real HAProxy with the shipped configuration and script, in front of mock machines, before and after a reload."""

import asyncio
import contextlib
import itertools
import re
import subprocess

import pytest

from bench.common.servers import find_program, serving
from tests.integration.actors.broker.listener.one_address import MACHINES, unused_ports
from tests.support.brokers.shells import LOOPBACK
from tests.support.conversation import conversation
from tests.support.manual import ROOT
from tests.support.outside import needs_programs
from tests.support.waiting import until


class Machine:
    """Answers `/ready` with `status`, or not at all while that is None. It greets each client with its address."""

    def __init__(self, host):
        self.host, self.status = host, 200
        self.script_checks = 0

    async def answer(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            request = await reader.readuntil(b"\n\r\n")
            self.script_checks += b"User-Agent: haproxy-reload" in request
            if self.status is not None:
                writer.write(b"100%\n" if b"WEIGHT" in request else b"HTTP/1.1 %d X\r\n\r\n" % self.status)
            else:
                await reader.read()

    async def greet(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(f"{self.host}\n".encode())
            await reader.read()


def write_configuration(folder, ports):
    for name in ("haproxy.cfg", "haproxy-reload.lua"):
        text = (ROOT / "configs" / name).read_text(encoding="utf-8")
        text = re.sub(r"\b(7400|7401|8883)\b", lambda port: str(ports[int(port[0])]), text)
        for old, new in {
            "bind :": f"bind {LOOPBACK}:",
            "10.0.0.": "127.0.0.",
            "maxconn 100000": "maxconn 200",
            "/etc/haproxy/": "",
        }.items():
            text = text.replace(old, new)
        (folder / name).write_text(text, encoding="utf-8")


@pytest.mark.full
@pytest.mark.parametrize("failure", [503, None], ids=["not ready", "silent"])
@conversation
async def test_the_old_process_disconnects_only_the_clients_of_a_failed_machine(failure, tmp_path):
    needs_programs("haproxy")
    ports = dict(zip((7400, 7401, 8883), unused_ports(3), strict=True))
    write_configuration(tmp_path, ports)
    failed, leaving, healthy = machines = [Machine(host) for host in MACHINES]
    command = [find_program("haproxy"), "-db", "-f", "haproxy.cfg"]
    async with contextlib.AsyncExitStack() as stack:
        for machine, (shipped, port) in itertools.product(machines, ports.items()):
            serve = machine.answer if shipped == 7401 else machine.greet
            stack.callback((await asyncio.start_server(serve, machine.host, port)).close)
        old = stack.enter_context(serving(command, (LOOPBACK, ports[8883]), cwd=tmp_path))
        clients = {}
        for port in (ports[7400], ports[8883]):
            while sum(port == one for _, one in clients) < len(machines):
                reader, writer = await asyncio.open_connection(LOOPBACK, port)
                stack.callback(writer.close)
                clients.setdefault(((await reader.readline()).decode().strip(), port), []).append((reader, writer))
        assert not any(machine.script_checks for machine in machines)
        new = stack.enter_context(subprocess.Popen([*command, "-sf", str(old.pid)], cwd=tmp_path))
        stack.callback(new.kill)
        await until(lambda: all(machine.script_checks for machine in machines))

        failed.status, leaving.status = failure, 404
        enough = max(leaving.script_checks, healthy.script_checks) + 5
        await until(lambda: min(leaving.script_checks, healthy.script_checks) >= enough)
        for (host, _), connections in clients.items():
            for reader, writer in connections:
                if host == failed.host:
                    with contextlib.suppress(ConnectionResetError):
                        assert await reader.read() == b""
                else:
                    assert not reader.at_eof()
                    assert reader.exception() is None
                writer.close()
        await until(lambda: old.poll() is not None)
        assert old.returncode == 0
