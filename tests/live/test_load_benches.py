"""Small runs of the benchmarks that start a cluster and load it finish without losses."""

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.processes import printed

pytestmark = pytest.mark.live


def figures_of(name: str, *arguments: str) -> dict[str, Any]:
    figures: dict[str, Any] = json.loads(printed([sys.executable, "-m", f"bench.{name}", *arguments, "--json"]))
    assert figures["lost_roles"] == 0
    assert (figures["lost"], figures["doubled"]) == (0, 0)
    return figures


@pytest.mark.slow
def test_overload_ends_and_everything_acknowledged_is_delivered() -> None:
    figures = figures_of(
        "overload", "--seconds", "2", "--calibrate", "2", "--calm", "1", "--after", "2", "--subscriptions", "200"
    )
    assert (figures["out_of_order"], figures["oracle_differences"], figures["unacknowledged"]) == (0, 0, 0)
    assert figures["acknowledged"] == sum(phase["offered"] for phase in figures["phases"].values()) + figures["warm_up"]
    assert figures["notifications"] > 0
    assert set(figures["bars"]) == {"goodput", "rss", "normal"}


@pytest.mark.slow
def test_a_mild_load_from_an_mqtt_fleet_balances_the_ledger() -> None:
    small = "--devices", "20", "--subscribers", "2", "--capacity", "200", "--seconds", "2", "--edge", "--tls", "--json"
    results = json.loads(printed([sys.executable, "-m", "bench.overload", "--mqtt", *small]))
    assert results["owed"] > 500
    assert (results["missed"], results["duplicates"], results["missed_controls"]) == (0, 0, [])
    assert all(results[f"{name}_ms"]["max"] for name in ("alarm", "alarm_in_bulk", "ping", "login"))


@pytest.mark.slow
def test_a_rising_and_falling_load_loses_nothing() -> None:
    """Whether it splits depends on the free CPU time, so only the benchmark's verdict on that is checked."""
    small = "--step", "0.5", "--hold", "0.5", "--patience", "0", "--subscriptions", "500", "--json"
    done = subprocess.run([sys.executable, "-m", "bench.splitting", *small], stdout=subprocess.PIPE, timeout=120)
    figures = json.loads(done.stdout)
    assert (figures["lost"], figures["doubled"], figures["out_of_order"], figures["trouble"]) == (0, 0, 0, [])
    assert figures["stages"][0]["slice_processes"] == 1
    assert done.returncode == (not figures["split_and_merged_once"])


@pytest.mark.slow
def test_the_pipeline_counts_a_shared_process_once() -> None:
    small = "--placement", "shared", "--seconds", "0.5", "--subscriptions", "200", "--json"
    figures = json.loads(printed([sys.executable, "-m", "bench.throughput", *small]))
    assert set(figures["cpu_s"]) == {"shared", "subscribers", "publisher"}


@pytest.mark.slow
def test_the_slow_subscriber_benchmark_finds_no_unreported_drops() -> None:
    figures = figures_of(
        "slow", "--clients", "12", "--rate", "300", "--seconds", "3", "--rounds", "1",
        "--subscriptions", "500", "--window", "16", "--queue", "50",
    )  # fmt: skip
    assert (figures["out_of_order"], figures["oracle_differences"], figures["untold"]) == (0, 0, 0)
    assert figures["dropped"]["drop_oldest"] > 0
    assert figures["acknowledged"] > 0


@pytest.mark.slow
def test_a_small_herd_comes_back_whole() -> None:
    figures = figures_of("herd", "--clients", "60", "--rounds", "2", "--tls", "--calm", "1")
    assert (figures["not_back"], figures["sessions"]) == (0, 60)
    assert figures["back_s"]["max"] is not None


@pytest.mark.slow
def test_a_small_storm_of_mqtt_devices_gets_into_both_brokers() -> None:
    """The exit status also depends on the latency, so it is not checked."""
    small = "--mqtt", "--tls", "--clients", "60", "--rounds", "2", "--calm", "0.2", "--json"
    done = subprocess.run([sys.executable, "-m", "bench.herd", *small], stdout=subprocess.PIPE, timeout=120)
    figures = json.loads(done.stdout)
    for broker in ("mosquitto", "kittiwake"):
        assert (figures[broker]["not_back"], figures[broker]["false_wills"]) == (0, 0)
        assert figures[broker]["witness_ms"]["meanwhile"]["p99"] > 0


@pytest.mark.slow
def test_logins_are_measured_by_what_they_are_made_with() -> None:
    figures = json.loads(printed([sys.executable, "-m", "bench.logins", "--seconds", "0.2", "--json"]))
    for name in ("none", "secret", "password", "password_again"):
        assert figures[f"{name}_per_s"] > 0


@pytest.mark.slow
def test_devices_are_moved_and_lose_nothing() -> None:
    small = "--devices", "200", "--workers", "2", "--rounds", "1", "--idle", "0.5", "--cases", "tls", "tcp", "--json"
    figures = json.loads(printed([sys.executable, "-m", "bench.moves", *small]))
    assert [figures[case]["this"]["reconnects"] for case in ("tls", "tcp")] == [1, 0]
    assert all(figures[case]["this"]["moved"] >= 50 for case in ("tls", "tcp"))


@pytest.mark.slow
def test_what_writing_costs_a_running_exit_point_is_measured() -> None:
    command = [sys.executable, "-m", "bench.spark.exit_point", "--rate", "500", "--seconds", "1", "--warm-up-s", "0.5"]
    more = ["--stored-rate", "200", "--stored-s", "1"]
    figures = json.loads(printed([*command, *more]).splitlines()[-1])
    assert (figures["rows"], figures["lost"], figures["doubled"]) == (250 + 500 + 200, 0, 0)
    assert 0 < figures["stored_ack_ms"]["p50"] <= figures["stored_ack_ms"]["p99"] <= figures["stored_ack_ms"]["max"]
    assert set(figures["exit_point_cpu_share"]) == {"off", "on"}


@pytest.mark.slow
def test_a_file_reaches_all_sessions_across_a_scale_in() -> None:
    results = json.loads(printed([sys.executable, "-m", "bench.stress", "file-scale-in", "--small", "--json"]))
    [outcome] = results["cases"]["file-scale-in"]["kittiwake"]
    assert outcome["failure"] is None
    assert outcome["results"]["sessions to move"] > 0
