"""The console's rates agree although the processes report at different moments."""

import asyncio
import copy

import pytest

from actors.services.web.console.overview import cluster_screen, sample_of
from tests.support.brokers.edge import edge_broker

BATCH = 149


@pytest.fixture
def status(tmp_path, runner):
    async def measured():
        async with edge_broker(tmp_path, metrics={"interval_ms": 100}) as broker:
            while True:
                status = await broker.admin.status()
                if all("totals" in one for one in status["members"]):
                    return status
                await asyncio.sleep(0.02)

    return runner.run(measured())


def at(status, second, exit_share=1):
    """Return the status for one batch per second. Reports take 1.02 s, so now and then one contains two batches."""
    status = copy.deepcopy(status)
    for place, member in enumerate(status["members"]):
        now_ms = (1000 * second - 200 * place) // 1020 * 1020 + 200 * place
        batch = BATCH * (exit_share if member["layer"] == "exit_point" else 1)
        before, now = (batch * (ms // 1000) for ms in (now_ms - 1020, now_ms))
        member["totals"] |= {"at_ms": now_ms, "publications": now}
        member["measures"]["publications_per_s"] = (now - before) / 1.02
    return status


def shown(screen):
    return [one["publications_per_s"] for layer in screen["layers"] for one in layer["slices"]]


def test_a_publisher_that_sends_in_batches_has_one_steady_rate_in_all_layers(status):
    samples, reported = [sample_of(at(status, 10), 10)], []
    for second in range(40, 150):
        now = at(status, second)
        reported.append(now["members"][0]["measures"]["publications_per_s"])
        screen = cluster_screen(now, None, samples, second)
        assert [*shown(screen), screen["publications_per_s"]] == pytest.approx(5 * [BATCH], rel=0.035)
        if second % 5 == 0:
            samples.append(sample_of(now, second, samples))
    assert max(reported) > 1.9 * BATCH


@pytest.mark.parametrize("share", [0, 0.85, 1.15])
def test_a_layer_that_falls_behind_or_catches_up_shows_its_own_rate(status, share):
    screen = cluster_screen(at(status, 40, share), None, [sample_of(at(status, 10, share), 10)], 40)
    assert shown(screen) == pytest.approx([BATCH, BATCH, BATCH, share * BATCH], rel=0.035)
