"""The helpers that `test_metrics.py` shares with other test modules."""

import asyncio
import json
import urllib.request
from collections.abc import Iterable
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from actors.launch import Broker
from cluster.metrics.catalogue import METRICS, Kind
from tests.support.waiting import WAIT_LIMIT_S, deadline

NAMES = {metric.name: metric for metric in METRICS}

Samples = dict[tuple[str, tuple[str, ...]], float]
"""Sample values, keyed by metric name and label values."""


def get(address: str, path: str = "/metrics") -> str:
    with urllib.request.urlopen(f"http://{address}{path}", timeout=WAIT_LIMIT_S) as answer:
        text: str = answer.read().decode()
        return text


def read(text: str) -> Samples:
    found: Samples = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            name = sample.name.removesuffix("_created")
            for end in ("_bucket", "_sum", "_count"):
                name = name.removesuffix(end) if name not in NAMES else name
            assert set(sample.labels) - {"le"} == set(NAMES[name].labels), sample
            found[sample.name, tuple(sample.labels.values())] = sample.value
    return found


def targets(document: str) -> dict[str, str]:
    """Return the address of each instance."""
    return {group["labels"]["instance"]: group["targets"][0] for group in json.loads(document)}


async def scrape(addresses: Iterable[str]) -> list[Samples]:
    """Scrape all addresses concurrently."""
    return list(map(read, await asyncio.gather(*(asyncio.to_thread(get, address) for address in addresses))))


def total(scrapes: Iterable[Samples], name: str, *labels: str) -> float:
    """Return a metric's sum over the series that have all the given label values."""
    return sum(
        value
        for samples in scrapes
        for (sample, values), value in samples.items()
        if sample == f"kittiwake_{name}" and set(labels) <= set(values)
    )


def check_books(samples: Samples) -> None:
    """Assert that one process's counters balance exactly, as they must in every scrape."""
    accepted = total([samples], "publications_accepted_total")
    outcomes = ("matched_total", "unmatched_total", "rejected_total", "repeated_total", "abandoned_total", "in_flight")
    assert accepted == sum(total([samples], f"publications_{outcome}") for outcome in outcomes)
    for metric in METRICS:
        if metric.kind is Kind.HISTOGRAM:
            for (sample, labels), value in samples.items():
                if sample == f"{metric.name}_bucket" and labels[-1] == "+Inf":
                    assert value == samples[f"{metric.name}_count", labels[:-1]]


async def check_found_alike(broker: Broker, path: Path) -> dict[str, str]:
    """Assert that file discovery, HTTP discovery and the status agree, and return the targets."""
    status = await broker.status()
    by_http = targets(await asyncio.to_thread(get, status["metrics_address"], "/targets"))
    async with deadline():
        while (by_file := targets(path.read_text())) != by_http:
            await asyncio.sleep(0.05)  # the file is updated a few times per second
    assert by_file["coordinator"] == status["metrics_address"]
    assert set(by_file.values()) == {status["metrics_address"], *(row["metrics_address"] for row in status["members"])}
    return by_file
