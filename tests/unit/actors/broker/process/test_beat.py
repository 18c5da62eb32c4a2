"""Polls that begin at different times meet on the same multiples of their period."""

from types import SimpleNamespace

import pytest

from actors.broker.process import beat


@pytest.mark.parametrize("now_s", [1000.001, 1000.3, 1000.999])
def test_a_poll_is_due_just_after_the_next_multiple(monkeypatch, now_s):
    monkeypatch.setattr(beat, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert now_s + beat.until_next(1.0) == pytest.approx(1001 + beat.MARGIN_S)
