"""Web Push does not wake the coordinator every second while it has no phone and nothing new to report."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from actors.services.web.push import runner


@pytest.mark.parametrize(
    ("has_phones", "is_changing", "reports"), [(False, False, 2), (True, False, 10), (False, True, 10)]
)
def test_the_reports_of_ten_seconds(monkeypatch, has_phones, is_changing, reports):
    clock, admin = SimpleNamespace(now_s=100), AsyncMock()
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    push = Mock(_reported={}, _reported_s=0.0, report=lambda: {"sent": clock.now_s * is_changing})
    outbox, source = AsyncMock(has_recipients=has_phones), Mock(admin=AsyncMock(return_value=admin))
    for _ in range(10):
        clock.now_s += 1
        asyncio.run(runner.PushRunner._report_if_due(push, outbox, source))
    assert admin._report_push.await_count == reports
