"""Tests of the supervision of a child process."""

import signal

from actors import child_process
from tests.support.conversation import conversation


@conversation
async def test_a_child_that_ignores_the_end_of_its_input_is_killed(monkeypatch):
    monkeypatch.setattr(child_process, "END_S", 0.01)
    child = child_process.ChildProcess("deaf", ["timeit", "-n1", "-r1", "import time; time.sleep(20)"], [], print)
    async with child.run():
        pass
    assert child.process.returncode == -signal.SIGKILL
