"""Tests of the supervision of a child process."""

import signal

from actors.broker.process import child_process, release
from tests.support.conversation import conversation
from tests.support.waiting import until


@conversation
async def test_a_child_that_ignores_the_end_of_its_input_is_killed(monkeypatch):
    monkeypatch.setattr(child_process, "END_S", 0.01)
    child = child_process.ChildProcess("deaf", ["timeit", "-n1", "-r1", "import time; time.sleep(20)"], [], print)
    async with child.run():
        pass
    assert child.process.returncode == -signal.SIGKILL


@conversation
async def test_no_child_starts_while_another_release_is_installed(monkeypatch):
    monkeypatch.setattr(child_process, "RESTART_S", (0.01, 0.01))
    monkeypatch.setattr(release, "version", lambda _: "99.0")
    messages = []
    child = child_process.ChildProcess("sink", ["base64"], [], messages.append)
    async with child.run():
        await until(lambda: messages)
        assert (child.process, "99.0 is installed now" in messages[0]) == (None, True)
        assert isinstance(messages[0], child_process.Irreplaceable)
        monkeypatch.setattr(release, "version", lambda _: release.RELEASE)
        await until(lambda: child.process)
