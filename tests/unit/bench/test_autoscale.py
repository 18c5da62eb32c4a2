"""The autoscaling benchmark's queues, summary, clock and plot, without a cluster."""

import json
import math

import numpy as np
import pytest

from bench.autoscale import command, plot
from bench.autoscale.case import Case
from bench.autoscale.clock import FACTOR_MIN, next_factor
from bench.autoscale.fleet import Fleet
from bench.autoscale.results import Calibration, Latencies, failures, summary_of, table_of, throughput_of
from bench.autoscale.sdk_fleet import SAMPLES, heavy_filters
from bench.overload.mqtt.case import LIGHT_DEVICES
from bench.overload.mqtt.network import Address
from bench.workloads import HEAVY_SENSORS
from cluster import parse


def timeline(backlogs, p99s_ms, workers=None, phases=None):
    same = {"offered": 1000, "acked": 1000, "skipped": 0, "reconnects": 5, "lost_s": 0.01, "turn_ms": 2}
    columns = zip(backlogs, p99s_ms, workers or [1] * len(backlogs), phases or [0] * len(backlogs), strict=True)
    return [
        same
        | {"s": second, "backlog": backlog, "workers": count, "phase": phase}
        | dict.fromkeys(("p99_ms", "due_p99_ms", "due_alarm_ms"), p99_ms)
        for second, (backlog, p99_ms, count, phase) in enumerate(columns, 1)
    ]


def times(rows):
    summary = summary_of(rows, 10)
    return [summary[key] for key in ("backlog_gone_s", "p99_under_250_ms_from_s", "p99_reaches_100_ms_at_s")]


@pytest.mark.parametrize(
    ("backlogs", "p99s_ms", "expected"),
    [
        ([10, 10], [20, 20], [0, 0, 0]),
        ([10, 900, 300, 10, 10], [20, 900, 300, 200, 50], [4, 3, 4]),
        ([900, 10, 300, 10], [900, 50, 300, 50], [2, 3, 1]),
        ([300, 900], [300, math.inf], [None, None, None]),
    ],
)
def test_the_times_of_a_recovery(backlogs, p99s_ms, expected):
    assert times(timeline(backlogs, p99s_ms)) == expected


def test_the_recovery_from_a_peak_is_summarised_apart_from_the_shrinking():
    rows = timeline([900, 10, 10, 990, 10], [900, 50, 50, 990, 50], [1, 4, 4, 4, 2], [0, 0, 1, 1, 1])
    summary = summary_of(rows, 10, recovery_phases=1)
    assert (summary["backlog_gone_s"], summary["p99_under_250_ms_from_s"]) == (2, 1)
    assert (summary["most_workers"], summary["final_workers"], summary["at_most_two_workers_from_s"]) == (4, 2, 4)
    assert summary["reconnects_per_device"] == 2.5


def test_the_throughput_counts_only_seconds_with_a_backlog():
    rows = timeline([900] * 9 + [10], [900] * 10, [1] * 6 + [8] * 4)
    for row, acked in zip(rows, [500, 500, 0, 500, 500, 500, 1000, 3000, 3500, 100], strict=True):
        row["acked"] = acked
    assert throughput_of(rows, 500) == {"lowest_throughput": 0.8, "throughput_of_eight": 6}


def test_a_calibration_leaves_out_the_warming_up():
    rows = [{"s": s, "acked": 100 if s <= 2 else 700, "matching": 0.9 if s <= 2 else 0.6} for s in range(-3, 5)]
    assert Calibration.of(rows) == (700, 0.6)


def test_a_latency_belongs_to_the_second_in_which_its_reading_was_due():
    latencies = Latencies(np.array([1.5, math.nan, 0.5, 2.5]), np.array([1.6, 9.0, 2.5, math.inf]))
    assert latencies.quantiles_ms([1, 2, 3, 4], 0.99) == [2000, 100, math.inf, 0]


def test_a_full_queue_skips_readings_and_they_count_as_never_delivered():
    fleet = Fleet(Address(0, None), LIGHT_DEVICES + 1)
    fleet.offer(150, 1)
    assert (fleet.backlog(), fleet.totals()["skipped"], fleet.totals()["offered"]) == (100, 50, 150)
    fleet.devices[0].queue(fleet.now)
    readings, _ = fleet.latencies()
    assert np.isinf(readings.done_s).sum() == 151
    fleet.epoll.close()


def test_a_loss_or_a_lack_of_cores_fails_a_run_and_slowness_does_not():
    rows = timeline([300, 900], [300, 900])
    result = {"rows": rows, "summary": summary_of(rows, 10), "ledger": {"missed": 0}, "first_workers": 1}
    assert failures(result) == []
    assert table_of([result])[0].split() == ["backlog_gone_s", "never"]
    assert failures(result | {"ledger": {"missed": 2}}) == ["missed 2"]
    rows[0]["lost_s"] = 0.1
    assert "5.5 % of the time was lost" in failures(result | {"summary": summary_of(rows, 10)})[0]


def test_the_clock_slows_down_only_while_cores_are_short():
    assert next_factor(4, 0.1, 0.001) > 4
    assert next_factor(4, 0, 0.1) > 4
    assert next_factor(4, 0, 0.001) < 4
    assert next_factor(FACTOR_MIN, 0, 0.001) == FACTOR_MIN


def test_a_fixed_length_applies_to_the_last_phase():
    first, last = Case("", "peak", seconds=5).phases
    assert (first.until, last.until, last.seconds) == ("settled", "", 5)


def test_the_expected_matches_are_those_of_the_filter_language():
    texts, matching = heavy_filters(1500, 0)
    filters = list(map(parse, texts))
    assert matching
    for at in {*matching, *range(10)}:
        reading = dict(zip(HEAVY_SENSORS, SAMPLES[at].tolist(), strict=True))
        assert any(one.matches(reading) for one in filters) == (at in matching)


@pytest.mark.parametrize("arguments", ["--hosts 3", "--sdk --shape storm", "--devices 20", "--policy missing.yaml"])
def test_impossible_options_are_refused(arguments):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())


def test_the_plot_is_drawn_from_stored_results(tmp_path):
    (tmp_path / "result.json").write_text(json.dumps({"rows": timeline([900, 10, 10], [900, None, 20])}))
    plot.main([str(tmp_path / "plot.png"), f"one={tmp_path}", f"other={tmp_path}"])
    assert (tmp_path / "plot.png").stat().st_size > 10_000
