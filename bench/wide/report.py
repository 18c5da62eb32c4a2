"""Combines the samples of the rounds into medians and ratios, and prints them as Markdown tables."""

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from bench.common.printing import table_head, table_line
from bench.wide.case import Case, Sample

OWN, BASELINE = "own", "baseline"
COLUMNS = {
    "cpu_us": "CPU, µs",
    "client_cpu_us": "client's CPU, µs",
    "per_s": "per second",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "syncs": "syncs",
    "written_bytes": "written, B",
    "web_written_bytes": "by the web server, B",
    "wake_ups": "wake-ups",
    "memory_mb": "memory, MB",
}
RATIOS = {"cpu_us": "CPU", "total_cpu_us": "CPU with the client's", "p50_ms": "p50", "written_bytes": "written"}

type Spread = dict[str, float]
"""The median, lowest and highest value of the rounds."""
type Result = dict[str, Any]


@dataclass
class Rounds:
    """What the rounds of one group of cases have given, by case and checkout."""

    samples: defaultdict[tuple[str, str], list[Sample]] = field(default_factory=lambda: defaultdict(list))
    errors: dict[tuple[str, str], str] = field(default_factory=dict)


def _spreads(samples: Sequence[Sample]) -> dict[str, Spread]:
    names = dict.fromkeys(name for sample in samples for name in sample)
    columns = {name: [sample[name] for sample in samples if name in sample] for name in names}
    return {
        name: {"median": statistics.median(values), "lowest": min(values), "highest": max(values)}
        for name, values in columns.items()
    }


def _ratios(samples: Sequence[Sample], others: Sequence[Sample]) -> dict[str, Spread]:
    """Compare the samples of the same round, so that a drift of the machine's speed cancels out."""
    pairs = zip(samples, others, strict=False)  # a case that fails has no further rounds
    return _spreads(
        [{key: one[key] / other[key] for key in RATIOS if key in one and other.get(key)} for one, other in pairs]
    )


def summary(group: Sequence[Case], rounds: Rounds) -> dict[str, Result]:
    """Return the result of each case.

    `measured` has the measurements of each checkout, and those of the cases `beside` it from the same rounds. `ratios`
    has each checkout's multiples of these cases, and this checkout's multiples of the baseline.
    """
    samples, results = rounds.samples, {}
    for case in group:
        checkouts = [one for one in (OWN, BASELINE) if samples[case.name, one]]
        measured = {one: _spreads(samples[case.name, one]) for one in checkouts}
        measured |= {name: _spreads(samples[name, OWN]) for name in case.beside}
        ratios = {
            one: {
                name: _ratios(samples[case.name, one], samples[name, one] or samples[name, OWN]) for name in case.beside
            }
            for one in checkouts
        }
        if len(checkouts) == 2:
            ratios[OWN][BASELINE] = _ratios(samples[case.name, OWN], samples[case.name, BASELINE])
        errors = {" ".join(key): text for key, text in rounds.errors.items() if key[0] in (case.name, *case.beside)}
        results[case.name] = {"measured": measured, "ratios": ratios, "errors": errors}
    return results


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}" if value >= 0.01 else f"{value:.1g}"


def _cells(spreads: Mapping[str, Spread], keys: Iterable[str], *, with_range: bool = False) -> Iterable[str]:
    for one in map(spreads.get, keys):
        if one is None:
            yield ""
        elif with_range and one["lowest"] < one["highest"]:
            yield f"{_number(one['median'])} ({_number(one['lowest'])} to {_number(one['highest'])})"
        else:
            yield _number(one["median"])


def _label(name: str, checkout: str) -> str:
    return f"{name}, baseline" if checkout == BASELINE else name


def print_tables(results: Mapping[str, Result]) -> None:
    rows = {}
    for name, result in results.items():
        for source, spreads in result["measured"].items():
            if source in (OWN, BASELINE):
                rows[_label(name, source)] = spreads
            elif source not in results:
                rows.setdefault(source, spreads)
    print(table_head(["case", *COLUMNS.values()], 1))
    for label, spreads in rows.items():
        print(table_line([label, *_cells(spreads, COLUMNS)]))
    print("", table_head(["case", "times", *RATIOS.values()], 2), sep="\n")
    for name, result in results.items():
        for checkout, ratios in result["ratios"].items():
            for other, spreads in ratios.items():
                print(table_line([_label(name, checkout), other, *_cells(spreads, RATIOS, with_range=True)]))
    for source, text in {key: text for result in results.values() for key, text in result["errors"].items()}.items():
        print(f"\nFAILED {source}: {text}")
