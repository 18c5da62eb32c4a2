"""A slow startup step is reported once, and only if it is slow."""

import queue

import pytest

from actors.broker.startup import progress as module
from actors.broker.startup.progress import StepProgress


def test_a_slow_step_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAIT_LIMIT_S", 0.0)
    said: queue.Queue[str] = queue.Queue()
    progress = StepProgress(said.put)
    progress.step("loading")
    assert said.get(timeout=60) == "loading"
    progress.step("loading")
    progress.step("connecting")
    assert said.get(timeout=60) == "connecting"
    progress.done()
    assert progress.what == ""
    assert said.empty()


def test_a_quick_step_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WAIT_LIMIT_S", 600.0)
    said: list[str] = []
    progress = StepProgress(said.append)
    progress.step("loading")
    progress.done()
    StepProgress().step("to nobody")
    assert said == []
