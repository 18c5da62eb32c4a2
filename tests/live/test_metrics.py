"""Scrapes every discovered metrics endpoint of a real cluster under load, and checks that the counters add up."""

import asyncio
import os
import signal
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from actors.broker.monitoring.discovery import FILE_NAME
from actors.launch import launch
from cluster.config import ClientPort, Config, Metrics
from cluster.messages import DATA_LAYERS
from cluster.metrics.catalogue import AUTOSCALER, GROUPS, METRICS, OUTPUT, PIPELINE, SINKS
from tests.live.metrics_support import NAMES, Samples, check_books, check_found_alike, scrape, targets, total
from tests.live.recovery_support import TWO, member, strike
from tests.live.traffic import traffic
from tests.support.processes import PATIENT
from tests.support.waiting import deadline

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

SERIES_MOST = 1000
"""The maximum number of series per metric family across the cluster."""
TLS = {
    *(f"kittiwake_{name}_expires_seconds" for name in ("certificate", "lanes_certificate", "client_trust")),
    "kittiwake_login_files_expire_seconds",
}
"""Metrics that exist only with TLS, which this cluster does not use."""


async def found(path: Path, wanted: Mapping[str, bool], former: str = "") -> dict[str, str]:
    """Wait until discovery lists or omits each instance as `wanted` says, with none at the address `former`."""
    async with deadline():
        while True:
            now = targets(path.read_text())
            if all((name in now) == there for name, there in wanted.items()) and former not in now.values():
                return now
            await asyncio.sleep(0.05)


async def settled(addresses: Iterable[str]) -> list[Samples]:
    """Scrape until no publications are in flight."""
    addresses = list(addresses)
    async with deadline():
        while True:
            scrapes = await scrape(addresses)
            if not total(scrapes, "publications_in_flight"):
                return scrapes
            await asyncio.sleep(0.1)


@pytest.mark.slow
def test_every_slice_is_found_and_scraped_and_its_counters_balance(tmp_path: Path) -> None:
    async def story() -> None:
        config = Config(
            name="metrics",
            data_directory=str(tmp_path),
            client_port=ClientPort(port=0),
            layers=TWO,
            timing=PATIENT,
            metrics=Metrics(port=0, interval_ms=200),
        )
        path = tmp_path / FILE_NAME
        async with launch(config) as broker:
            async with traffic(broker) as made:
                known = await check_found_alike(broker, path)
                assert set(known) == {"coordinator", *(f"{layer}-{slot}" for layer in DATA_LAYERS for slot in (0, 1))}
                while min(map(len, made.got)) <= 100:
                    for samples in await scrape(known.values()):
                        check_books(samples)
                await broker.admin.scale(matchers=3)
                known = await found(path, {"matcher-2": True})
                while made.round_trips <= 10:
                    for samples in await scrape(known.values()):
                        check_books(samples)
                scrapes = await scrape(known.values())
                series: dict[str, int] = {}
                for samples in scrapes:
                    for name, _ in samples:
                        series[name] = series.get(name, 0) + 1
                assert max(series.values()) <= SERIES_MOST
                exported = {name if name in NAMES else name.rpartition("_")[0] for name in series}
                optional = (*OUTPUT, *SINKS, *GROUPS, *PIPELINE, *AUTOSCALER)
                always = {metric.name for metric in METRICS if metric not in optional} - TLS
                assert not always - exported
            scrapes = await settled(known.values())
            for outcome in ("matched", "unmatched", "rejected"):
                entered = total(scrapes, f"publications_{outcome}_total", "connection_point")
                assert entered == total(scrapes, "publications_released_total", "exit_point", outcome)
            assert total(scrapes, "publications_matched_total") > 0 < total(scrapes, "publications_unmatched_total")
            accepted = total(scrapes, "publications_accepted_total")
            assert total(scrapes, "publications_routed_total") == accepted
            assert total(scrapes, "slices", "matcher") == total(scrapes, "slices_wanted", "matcher") == 3
            assert total(scrapes, "transitions_total", "committed") >= 1
            assert total(scrapes, "operations_total", "done") == 1
            assert total(scrapes, "moved_groups_total") == 4096 // 3
            delivered = total(scrapes, "notifications_total", "exit_point")
            assert total(scrapes, "notification_delay_seconds_count") == delivered > 0
            for name in ("match_seconds_count", "subscribe_ack_seconds_count", "resident_bytes", "cpu_seconds_total"):
                assert total(scrapes, name) > 0
            for layer in DATA_LAYERS:
                assert total(scrapes, "useful_seconds_total", layer) > 0

            former = known["matcher-1"]
            await strike(broker, "matcher", 1)
            known = await found(path, {"matcher-1": True}, former)
            await broker.admin.scale(matchers=2)
            known = await found(path, {"matcher-2": False})
            assert await check_found_alike(broker, path) == known
            scrapes = await scrape(known.values())
            for samples in scrapes:
                check_books(samples)
            assert total(scrapes, "recoveries_total") == 1
            assert total(scrapes, "recovery_seconds_count", "all") == 1
            assert total(scrapes, "slices", "matcher") == 2

            # A restarted coordinator learns the metrics endpoints from the slices, which keep running.
            former = known["coordinator"]
            os.kill((await broker.status())["coordinator"]["pid"], signal.SIGKILL)
            await found(path, dict.fromkeys(known, True), former)
            async with deadline():
                while (await broker.status())["state"] != "serving":
                    await asyncio.sleep(0.1)
            assert (await member(broker, "matcher", 1))["metrics_address"] == known["matcher-1"]
            await check_found_alike(broker, path)
        assert targets(path.read_text()) == {}, "the cluster has stopped"

    asyncio.run(story())
