"""The console's benchmark runs at a small size."""

import json

import pytest

from bench import console
from tests.support.web.browser import CHROMIUM


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_every_page_is_timed_and_both_phases_deliver(capsys):
    assert console.main(["--size", "tiny", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)
    assert {"health", "cluster", "devices", "alarms", "devices?device=fridge-7"} <= results["appears_ms"].keys()
    assert results["delivered"] > 0
    assert results["p99_ratio"]["median"] > 0
