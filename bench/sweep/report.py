"""Aggregates the repeated throughput measurements of each cluster size, and formats them as a table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from autoscaler.model.speedup import karp_flatt
from bench.sweep.size import Size
from bench.sweep.trial import Round
from cluster.messages import DATA_LAYERS

SATURATED = 0.9
"""A throughput result is valid only if the busiest process used at least this fraction of its CPU share."""

Results = dict[str, dict[str, Any]]
"""The JSON results of each cluster size, keyed by the size's name."""


def summarise(rounds: Mapping[Size, Sequence[Round]]) -> Results:
    """Return the throughput results of each cluster size, with its speed-up over the first size."""
    results: Results = {}
    first = next(iter(rounds))
    base = median(one.publications_per_second for one in rounds[first])
    for size, own in rounds.items():
        rates = [one.publications_per_second for one in own]
        layer_us = {layer: median(one.layer_us[layer] for one in own) for layer in DATA_LAYERS}
        speedup, growth = median(rates) / base, size.growth(first)
        serial = karp_flatt(speedup, growth)
        utilisation = median(one.publications_per_second * max(one.layer_us.values()) / 1e6 for one in own)
        results[size.name] = {
            "publications_per_second": round(median(rates)),
            "range": [round(min(rates)), round(max(rates))],
            "speedup": round(speedup, 3),
            "efficiency": round(speedup / growth, 3),
            "karp_flatt": None if serial is None else round(serial, 3),
            "limiting_layer": max(layer_us, key=layer_us.__getitem__),
            "layer_us": {layer: round(us, 3) for layer, us in layer_us.items()},
            "total_us": {layer: round(median(one.total_us[layer] for one in own), 3) for layer in DATA_LAYERS},
            "utilisation": round(utilisation, 3),
            "saturated": utilisation >= SATURATED,
            "notifications_per_publication": round(median(one.notifications_per_publication for one in own), 2),
            "slices": size.slices,
            "partitions": own[0].partitions,
            "copies": own[0].copies,
        }
    return results


def compare(results: Results, baseline: Results) -> None:
    """Add the throughput ratio `against_baseline` to each size that was also measured in the baseline."""
    for name in results.keys() & baseline.keys():
        ratio = results[name]["publications_per_second"] / baseline[name]["publications_per_second"]
        results[name]["against_baseline"] = round(ratio, 3)


def label(method: str, share: float) -> str:
    """Return a caption that describes how the results were obtained."""
    if method == "projected":
        return "projected from the busiest slice's processor time: one core a slice, no sockets"
    if share < 1:
        return f"measured with real processes at {share:g} of a core each, and scaled to whole cores"
    return "measured with real processes"


def table(document: Mapping[str, Any]) -> str:
    """Return the throughput of each cluster size as Markdown, with a table for each number of subscriptions."""
    head = ["size", "publications/s", "range", "speed-up", "efficiency", "Karp-Flatt", "limit", "µs: CP, AP, M, EP"]
    lines = []
    for count, sweep in document["by_subscriptions"].items():
        rows = [_row(name, result) for name, result in sweep["sizes"].items()]
        rows += [_row(f"baseline {name}", result) for name, result in sweep.get("baseline", {}).items()]
        lines += [f"{document['workload']}, {int(count):,} subscriptions; {document['result']}", ""]
        lines += [f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *rows]]
        lines.append("")
    return "\n".join(lines)


def _row(name: str, result: Mapping[str, Any]) -> list[str]:
    against = f" ({result['against_baseline']:.2f} times the baseline)" if "against_baseline" in result else ""
    return [
        name,
        f"{result['publications_per_second']:,}{against}",
        "{:,} to {:,}".format(*result["range"]),
        f"{result['speedup']:.2f}",
        f"{result['efficiency']:.2f}",
        "" if result["karp_flatt"] is None else f"{result['karp_flatt']:.2f}",
        result["limiting_layer"].replace("_", " ")
        + ("" if result["saturated"] else f", NOT SATURATED ({result['utilisation']:.2f})"),
        ", ".join(f"{us:.2f}" for us in result["layer_us"].values()),
    ]
