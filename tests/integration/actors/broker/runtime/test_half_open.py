"""Both ends of an idle connection between two machines notice a cut, also the one that must dial again."""

import asyncio
import subprocess
import sys
from functools import partial

import pytest

from actors.broker.runtime.lane_sockets import LaneSockets
from tests.support.manual import ROOT
from tests.support.outside import needs_programs
from tests.support.waiting import WAIT_LIMIT_S

UNSHARE = ("unshare", "--map-root-user", "--net")


class End(asyncio.Protocol):
    def __init__(self, ends):
        self.lost = asyncio.Event()
        self._ends = ends

    def connection_made(self, transport):
        self.transport = transport
        self._ends.put_nowait(self)

    def connection_lost(self, error):
        self.lost.set()


def set_link(state):
    subprocess.run(["ip", "link", "set", "lo", state], check=True)


async def cut_and_repair():
    """Runs in a new network namespace, in which 127.0.0.2 stands for another machine."""
    assert not subprocess.check_output(["ip", "link", "show", "up"]), "the namespace is in use"
    set_link("up")
    accepted, dialled, sockets = asyncio.Queue(), asyncio.Queue(), LaneSockets()
    port = await sockets.listen(partial(End, accepted), "127.0.0.2", 0)
    await sockets.connect(partial(End, dialled), "127.0.0.2", port)
    acceptor, dialler = await accepted.get(), await dialled.get()
    set_link("down")
    acceptor.transport.write(b"a message")
    await acceptor.lost.wait()
    set_link("up")
    await dialler.lost.wait()


@pytest.mark.slow
def test_an_idle_dialler_learns_that_its_peer_has_given_up():
    needs_programs("unshare", "ip")
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("this user may not create namespaces")
    script = f"import asyncio, {__name__} as test; asyncio.run(test.cut_and_repair())"
    subprocess.run([*UNSHARE, sys.executable, "-c", script], cwd=ROOT, check=True, timeout=WAIT_LIMIT_S)
