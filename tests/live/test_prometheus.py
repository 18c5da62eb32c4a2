"""Dashboards and rules have data after a real Prometheus scrapes a cluster that scales and loses a matcher."""

import asyncio
import json
import os
import re
import signal
import time
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from actors.broker.monitoring.discovery import FILE_NAME
from actors.launch import Broker, launch
from actors.tools.commands.top import snapshot
from actors.tools.commands.top_view import screen
from bench.common.process import free_ports
from cluster.config import ClientPort, Config, Metrics, OutputSettings, ProcessSettings
from cluster.metrics.catalogue import GROUPS, OUTPUT, PIPELINE, SINKS
from cluster.uplink.metrics import UPLINK_METRICS
from tests.live.metrics_support import check_books, check_found_alike, scrape
from tests.live.prometheus_server import CONFIGS, PROGRAM, SCRAPE_S, prometheus
from tests.live.support import EXPRESSIONS, has_data, until
from tests.live.traffic import traffic
from tests.support.metrics.boards import Window
from tests.support.metrics.prometheus import Prometheus
from tests.support.metrics.queries import selectors
from tests.support.metrics.rules import ALERTS, RECORDED
from tests.support.processes import PATIENT
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(PROGRAM is None, reason="Prometheus (Debian package prometheus) is not installed"),
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NAME = "watched"
NOT_HERE = {
    "kittiwake_efficiency",
    "kittiwake_karp_flatt",
    "kittiwake_certificate_expires_seconds",
    "kittiwake_client_trust_expires_seconds",
    "kittiwake_lanes_certificate_expires_seconds",
    "kittiwake_login_files_expire_seconds",
    *(metric.name for metric in (*SINKS, *GROUPS, *PIPELINE)),
    *(metric.name for metric, _ in UPLINK_METRICS),
}
"""Metrics that may be absent, because the run is too short for the autoscaler's model and the cluster has no TLS.
It has no sink, worker group or uplink either; test_edge_boards.py covers those. If they are exported, their queries
must return data.
"""
OCCASIONAL = ("transitions: Requested change A", "autoscaler: Serial fraction (Karp and Flatt) A")
"""Queries that have data only if a scrape falls into a scaling operation, or if the load is high enough."""


def missing(server: Prometheus, window: Window) -> dict[str, str]:
    """Return the expressions without data, by location, except those on metrics that this cluster lacks."""
    # Both queries use the same instants, because a metric can first appear in a scrape after the last of them.
    instants = window.start_s, window.end_s, window.step_s
    names = server.range('count by (__name__) ({__name__=~"kittiwake_.*"})', *instants)
    exported = {one.labels["__name__"] for one in names}
    found = {}
    for where, expr in EXPRESSIONS:
        series = server.range(window.fill(expr), *instants)
        asked = {one.metric.name for one in selectors(expr) if one.metric is not None}
        if where in OCCASIONAL:
            continue
        if not has_data(series) and not (asked & NOT_HERE and not asked & NOT_HERE & exported):
            found[where] = expr
    return found


async def scraped(server: Prometheus, start_s: float, matchers: int) -> None:
    """Wait until a graph of the matchers ends at this number. A size can last less than one scrape otherwise."""

    def is_drawn() -> bool:
        sizes = server.range(f'kittiwake_slices{{cluster="{NAME}",layer="matcher"}}', start_s, time.time(), SCRAPE_S)
        return any(one.values[-1] == matchers for one in sizes)

    await until(is_drawn, f"no scrape shows {matchers} matchers")


async def kill_matcher(broker: Broker) -> None:
    """Kill a matcher and wait until another process has taken its place."""
    members = (await broker.status())["members"]
    victim = next(row for row in members if row["layer"] == "matcher")
    os.kill(victim["pid"], signal.SIGKILL)
    async with asyncio.timeout(WAIT_LIMIT_S):
        while (await broker.status())["recovered"] < 1:
            await asyncio.sleep(0.05)


async def shown(broker: Broker) -> None:
    """Wait until `kittiwake top` shows the traffic and all slices; while a matcher was dead nothing was delivered."""
    deadline = time.monotonic() + WAIT_LIMIT_S
    while True:
        seen = screen(await snapshot(broker.admin), 120, 40)
        serving = [line for line in seen if " serving " in line]
        if re.match(r"in [1-9][\d,.]*k?/s  out [1-9][\d,.]*k?/s  latency p50 \d", seen[1]) and len(serving) >= 7:
            return
        assert time.monotonic() < deadline, seen
        await asyncio.sleep(SCRAPE_S / 2)


def policy(directory: Path) -> str:
    """Write an advisory policy that always wants more matchers than its maximum at this load; return its path."""
    document = yaml.safe_load((CONFIGS / "autoscaler.yaml").read_text(encoding="utf-8"))
    document |= {"mode": "advise", "evaluate_interval_s": 1, "look_back_period_s": 3}
    # Other tests may keep all cores busy meanwhile.
    document["guards"]["require_placeable"] = False
    document["guards"]["warmup_s"] = 2
    matcher = document["layers"]["matcher"]
    matcher["triggers"][0] |= {"target": 0.005, "min": 0.002, "max": 0.01}
    matcher |= {"max_replicas": 5, "upscale_delay_s": 0}
    path = directory / "policy.yaml"
    path.write_text(yaml.safe_dump(document), encoding="utf-8")
    return str(path)


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Prometheus, Window]]:
    """Yield a Prometheus that has scraped the whole scenario, and its time range. The cluster has stopped by then."""
    directory = tmp_path_factory.mktemp("watched")
    port = free_ports(2)
    config = Config(
        name=NAME,
        data_directory=str(directory / "data"),
        client_port=ClientPort(port=0),
        metrics=Metrics(port=port),
        processes=ProcessSettings(placement="separate"),
        timing=PATIENT,
        autoscaler=policy(directory),
        output=OutputSettings(path="output", segment_age_s=0.5),
    )
    with prometheus(directory / "prometheus", port + 1, port) as server:
        start_s = time.time()

        def window() -> Window:
            return Window(start_s, time.time(), SCRAPE_S, NAME)

        async def story() -> None:
            async with launch(config) as broker:
                await until(lambda: len(server.now("up == 1")) == 5, "not every slice is found")
                async with traffic(broker):
                    for sizes in ({"matchers": 3, "exit_points": 2}, {"matchers": 2, "access_points": 2}):
                        operation = await broker.admin.scale(**sizes, timeout_s=WAIT_LIMIT_S)
                        assert operation["state"] == "done", operation["reason"]
                        await scraped(server, start_s, sizes["matchers"])
                    await kill_matcher(broker)
                    await until(lambda: len(server.now("up == 1")) == 8, "newcomers are not found, or leavers kept")
                    await shown(broker)
                    known = await check_found_alike(broker, directory / "data" / FILE_NAME)
                    for samples in await scrape(known.values()):
                        check_books(samples)
                    left: dict[str, str] = {}

                    def complete() -> bool:
                        left.clear()
                        left.update(missing(server, window()))
                        return not left

                    try:
                        await until(complete, "expressions without data")
                    except AssertionError:
                        pytest.fail(f"without data: {json.dumps(left, indent=1)}")

        with asyncio.Runner() as runner:
            runner.run(bounded(story()))
        yield server, window()


async def bounded(work: Coroutine[Any, Any, None]) -> None:
    async with asyncio.timeout(400):
        await work


def test_every_panel_and_recorded_rule_has_data(watched: tuple[Prometheus, Window]) -> None:
    server, window = watched
    assert not missing(server, window)
    # The metrics show the fixture's layer sizes, transitions and recovery.
    sizes = server.range(f'kittiwake_slices{{cluster="{NAME}"}}', window.start_s, window.end_s, SCRAPE_S)
    seen = {one.labels["layer"]: set(one.values) for one in sizes}
    assert seen["matcher"] >= {1.0, 3.0, 2.0}
    assert seen["exit_point"] >= {1.0, 2.0}
    written = server.range(f'kittiwake_output_rows_total{{cluster="{NAME}"}}', window.start_s, window.end_s, SCRAPE_S)
    assert {one.labels["slot"] for one in written if max(one.values) > 0} == {"0", "1"}, "both have written"


def test_every_metric_of_the_output_is_there(watched: tuple[Prometheus, Window]) -> None:
    server, window = watched
    for metric in OUTPUT:
        series = server.range(f'{metric.name}{{cluster="{NAME}"}}', window.start_s, window.end_s, SCRAPE_S)
        assert has_data(series), f"nothing exports {metric.name}"


def test_every_rule_is_evaluated_without_an_error(watched: tuple[Prometheus, Window]) -> None:
    server, _ = watched
    groups = server.get("rules")["groups"]
    states = {rule["name"]: (rule["health"], rule.get("lastError")) for group in groups for rule in group["rules"]}
    assert states == dict.fromkeys([*(rule["alert"] for rule in ALERTS), *RECORDED], ("ok", None))


def test_what_alerts_watch_exists(watched: tuple[Prometheus, Window]) -> None:
    """Alert expressions are empty on a healthy cluster, so check that the metrics they use exist."""
    server, window = watched
    names = {one.name for rule in ALERTS for one in selectors(rule["expr"])} - NOT_HERE
    assert len(names) > 10
    for name in sorted(names):
        series = server.range(f'{name}{{cluster="{NAME}"}}', window.start_s, window.end_s, SCRAPE_S)
        assert has_data(series), f"nothing exports {name}"


def test_series_are_few_and_none_is_of_a_client(watched: tuple[Prometheus, Window]) -> None:
    server, window = watched
    found = server.range('count by (__name__) ({__name__=~"kittiwake_.*"})', window.start_s, window.end_s, SCRAPE_S)
    assert max(max(one.values) for one in found) <= 1000
    values = {
        value
        for one in server.range('{__name__=~"kittiwake_.*"}', window.start_s, window.end_s, 10)
        for name, value in one.labels.items()
        if (name, value) != ("limit", "subscriber")
    }
    assert not [value for value in values if "subscriber" in value or "publisher-" in value or "rounder" in value]


def test_the_committed_configuration_is_what_ran() -> None:
    document = yaml.safe_load((CONFIGS / "prometheus.yml").read_text(encoding="utf-8"))
    (job,) = [job for job in document["scrape_configs"] if job["job_name"] == "kittiwake"]
    assert job["http_sd_configs"][0]["url"] == f"http://127.0.0.1:{Metrics().port}/targets"
