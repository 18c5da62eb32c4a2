"""Polls that begin at different times meet on the same multiples of their period."""

from types import SimpleNamespace

import pytest

from actors.broker.process import beat


def next_poll_s(monkeypatch, now_s):
    monkeypatch.setattr(beat, "time", SimpleNamespace(monotonic=lambda: now_s))
    return now_s + beat.until_next(1.0) - beat.MARGIN_S


@pytest.mark.parametrize("now_s", [1000.001, 1000.3, 1000.499])
def test_a_poll_is_due_just_after_the_next_multiple(monkeypatch, now_s):
    assert next_poll_s(monkeypatch, now_s) == pytest.approx(1001)


@pytest.mark.parametrize("now_s", [1000.501, 1000.999])
def test_a_late_poll_is_not_followed_at_once_by_another(monkeypatch, now_s):
    """Two equal polls of the privacy file must show that its writer has finished."""
    assert next_poll_s(monkeypatch, now_s) == pytest.approx(1002)
