"""Measure the matching time per publication, and check that all engines find the same matches.

    uv run python -m bench.match --workload geofence --subscriptions 100000
    uv run python -m bench.match --workload silbops --subscriptions 10000 --engine all --json
    uv run python -m bench.match --workload heavy --subscriptions 20000 --cold

    index  cluster.index.Index, timed from encoded publications to sorted hits
    numpy  vectorised brute force; decoding is not timed
    scan   brute force in plain Python

Each engine gets the subscriptions one by one and is warmed up with all publications, after which the index may
reorganise itself. The result is the median of `--repeats` runs. The exit status is 1 if the engines' checksums (the sum
of all matching ids, modulo 2**64) differ.

`--cold` measures instead how soon a new index is as fast as a warm one, in batches of 1, `--batch` and 1,000. It times
the first `--publications` and as many after them, and checks the matches of both against numpy. The index starts as:

    new      one that has seen no publication, like a matcher that was restored after a crash
    late     one that has seen many publications, but none with the attributes of these filters
    adopted  one that has adopted the statistics of the warm index, like a new copy or partition

On the sgim workload, page table lookups take almost half of the index's traversal time. Huge pages saved 9 to 23 %
there, but cost 1 to 2 MB for each of about 20 tables, so the index does not use them.
"""

import argparse
import gc
import itertools
import json
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgpack
import numpy as np

from bench import workloads
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.numpy_scan import NumpyScan
from bench.common.scan import Scan
from cluster.index import DecodedBatch, Hits, Index, warm
from cluster.language.encoding import encode_normal
from cluster.language.normal import NormalForm

CHUNK = 2000  # filters generated at a time, to bound memory use
REMOVED_MAX = 20_000
COLD_PUBLICATIONS = 3000
COLD_STARTS = ("new", "late", "adopted")
LARGE_BATCH = 1000


class Engine(Protocol):
    """The interface of a matching engine."""

    def add(self, subscription: int, normal_form: NormalForm, client: int) -> None: ...

    def remove(self, subscription: int) -> bool: ...

    def match(self, batch: DecodedBatch) -> Hits: ...

    def fold(self, units: int = ...) -> bool: ...

    def memory_bytes(self) -> int: ...


def make_engine(name: str) -> Engine:
    if name == "index":
        return Index()
    if name == "numpy":
        return NumpyScan()
    if name == "scan":
        return Scan()
    raise ValueError(f"unknown engine {name!r}: one of index, numpy, scan")


def main(arguments: list[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    if options.cold:
        return _main_cold(options)
    engines = {None: ["index", "numpy"], "all": ["index", "numpy", "scan"]}.get(options.engine, [options.engine])
    if options.publications is None:
        options.publications = 2000 if options.subscriptions <= 20_000 else 1000
        if options.subscriptions > 200_000:
            options.publications = 200
    if options.dump:
        dump(options)
    results = {name: measure(name, options) for name in engines}
    checksums = {result["checksum"] for result in results.values()}
    ratio = None
    if "index" in results and "numpy" in results:
        ratio = round(results["numpy"]["us_per_publication"] / results["index"]["us_per_publication"], 2)
    if options.json:
        if len(results) == 1:
            print(json.dumps({**_described(options), **results[engines[0]]}))
        else:
            print(json.dumps({**_described(options), "engines": results, "ratio": ratio}))
    else:
        _print_table(options, results, ratio)
    if len(checksums) > 1:
        print(f"the engines differ: {results}", file=sys.stderr)
        return 1
    return 0


def _main_cold(options: argparse.Namespace) -> int:
    options.publications = options.publications or COLD_PUBLICATIONS
    rows = measure_cold(options)
    if options.json:
        print(json.dumps({**_described(options), "rows": rows}))
    else:
        _print_rows(options, list(rows[0]), rows)
    if not all(row["correct"] for row in rows):
        print("the index and numpy differ", file=sys.stderr)
        return 1
    return 0


def _source(options: argparse.Namespace, parts: int = 1) -> workloads.Source:
    made = workloads.source(
        options.workload, options.subscriptions, parts * options.publications, options.seed, options.distribution
    )
    return made if options.permission is None else workloads.permitted(made, options.permission, options.seed)


def measure(name: str, options: argparse.Namespace) -> dict[str, Any]:
    engine = make_engine(name)
    if name == "index":
        warm()
    made = _source(options)
    seconds_adding = longest = 0.0
    forms: list[NormalForm] = []
    subscription = 0

    def add_all() -> None:
        nonlocal subscription, seconds_adding, longest
        gc.disable()  # collections would be caused by the benchmark's objects, not the engine's
        begin = time.perf_counter()
        for form in forms:
            before = time.thread_time()
            engine.add(subscription, form, subscription % options.clients)
            longest = max(longest, time.thread_time() - before)
            subscription += 1
        seconds_adding += time.perf_counter() - begin
        gc.enable()
        forms.clear()

    for conditions in made.conditions:
        forms.append(workloads.form(conditions))
        if len(forms) == CHUNK:
            add_all()
    add_all()
    matches = _matches(engine, _batches(made.publications(), options.batch))
    hits = 0
    checksum = 0
    for match in matches:
        part = match()
        hits += len(part)
        checksum += int(part.subscription.sum(dtype=np.uint64))
    while engine.fold():
        pass
    if name != "scan":
        for match in matches:
            match()
        while engine.fold():
            pass
    seconds = []
    for _ in range(options.repeats if name != "scan" else 1):
        gc.collect()
        begin = time.perf_counter()
        for match in matches:
            match()  # discard the hits, as a matcher does after sending them
        seconds.append(time.perf_counter() - begin)
    bytes_per_subscription = engine.memory_bytes() / max(1, options.subscriptions)
    return {
        "engine": name,
        "us_per_publication": round(statistics.median(seconds) / options.publications * 1e6, 3),
        "us_per_publication_min": round(min(seconds) / options.publications * 1e6, 3),
        "us_per_publication_max": round(max(seconds) / options.publications * 1e6, 3),
        "matches_per_publication": round(hits / options.publications, 3),
        "checksum": checksum % (1 << 64),
        "add_us": round(seconds_adding / max(1, options.subscriptions) * 1e6, 3),
        "add_cpu_us_max": round(longest * 1e6, 1),
        "remove_us": _remove(engine, options),
        "bytes_per_subscription": round(bytes_per_subscription, 1),
    }


def measure_cold(options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a row for each batch size and start. Times are the medians of `--repeats` indexes, in CPU time."""
    warm()
    made, count = _source(options, parts=2), options.publications
    scan, forms = NumpyScan(), []
    for subscription, conditions in enumerate(made.conditions):
        form = workloads.form(conditions)
        scan.add(subscription, form, subscription % options.clients)
        forms.append(encode_normal(form))
    publications = made.publications()
    halves = publications[:count], publications[count:]
    expected = [_timed(scan, _batches(half, options.batch))[1] for half in halves]
    del scan

    def filled(index: Index) -> Index:
        for subscription, encoded in enumerate(forms):
            index.add_encoded(subscription, encoded, subscription % options.clients)
        return index

    warm_index = filled(Index())
    for _ in range(3):
        _timed(warm_index, _batches(publications, options.batch))
        while warm_index.fold():
            pass
    rows = []
    for size, start in itertools.product(sorted({1, options.batch, LARGE_BATCH}), COLD_STARTS):
        first, then = (_batches(half, size) for half in halves)
        runs, is_correct = [], True
        for _ in range(options.repeats):
            index = filled(_started(start, warm_index))
            seconds, checksums = zip(_timed(index, first), _timed(index, then), _timed(warm_index, then), strict=True)
            is_correct &= list(checksums) == [*expected, expected[1]]
            runs.append([one / count * 1e6 for one in seconds])
        first_us, then_us, warm_us = (round(statistics.median(column), 1) for column in zip(*runs, strict=True))
        ratios = [round(run[1] / run[2], 2) for run in runs]
        rows.append(
            {"batch": size, "start": start, "first_us": first_us, "then_us": then_us, "warm_us": warm_us}
            | {"ratio": round(statistics.median(ratios), 2), "ratio_min": min(ratios), "ratio_max": max(ratios)}
            | {"correct": is_correct}
        )
    return rows


def _started(start: str, warm_index: Index) -> Index:
    """Return an index without subscriptions, in the state that one of COLD_STARTS names."""
    index = Index()
    if start == "late":
        others = DecodedBatch.of([{"other": 1}] * LARGE_BATCH)
        for _ in range(100):
            index.match(others)
    elif start == "adopted" and (exported := warm_index.export_statistics()):
        index.adopt_statistics(exported)
    return index


def _timed(engine: Engine, batches: list[tuple[bytes, bytes]]) -> tuple[float, int]:
    """Match each batch once, and return the CPU time in seconds and the sum of the matching ids."""
    seconds, checksum = 0.0, 0
    for match in _matches(engine, batches):
        begin = time.thread_time()
        hits = match()
        seconds += time.thread_time() - begin
        checksum += int(hits.subscription.sum(dtype=np.uint64))
    return seconds, checksum


def _batches(publications: list[workloads.Publication], size: int) -> list[tuple[bytes, bytes]]:
    """Return the lengths and the payload of each batch."""
    parts = itertools.batched(map(msgpack.packb, publications), size, strict=False)
    return [(np.array([len(one) for one in part], "<u4").tobytes(), b"".join(part)) for part in parts]


def _matches(engine: Engine, batches: list[tuple[bytes, bytes]]) -> list[Callable[[], Hits]]:
    """Return one matching function per batch. For NumpyScan, decode the batches in advance."""
    if isinstance(engine, NumpyScan):
        decoded = [DecodedBatch(lengths, payload).publications() for lengths, payload in batches]
        return [partial(engine.match_decoded, publications) for publications in decoded]
    return [partial(_match_bytes, engine, lengths, payload) for lengths, payload in batches]


def _match_bytes(engine: Engine, lengths: bytes, payload: bytes) -> Hits:
    return engine.match(DecodedBatch(lengths, payload))


def _remove(engine: Engine, options: argparse.Namespace) -> float:
    """Return the mean time to remove a random subscription, in microseconds."""
    count: int = min(options.subscriptions // 2, REMOVED_MAX)
    if count == 0:
        return 0.0
    removed = random.Random(options.seed).sample(range(options.subscriptions), count)
    begin = time.perf_counter()
    for subscription in removed:
        engine.remove(subscription)
    seconds = time.perf_counter() - begin
    return round(seconds / count * 1e6, 3)


def dump(options: argparse.Namespace) -> None:
    """Write subscriptions.jsonl (id, client, filter) and publications.jsonl into a folder."""
    folder = Path(options.dump)
    folder.mkdir(parents=True, exist_ok=True)
    made = _source(options)
    with (folder / "subscriptions.jsonl").open("w") as file:
        for number, conditions in enumerate(made.conditions):
            row = {"id": number, "client": number % options.clients, "filter": workloads.text(conditions)}
            file.write(json.dumps(row) + "\n")
    with (folder / "publications.jsonl").open("w") as file:
        for publication in made.publications():
            file.write(json.dumps(publication) + "\n")


def _described(options: argparse.Namespace) -> dict[str, Any]:
    return {
        "workload": options.workload,
        "distribution": options.distribution,
        "subscriptions": options.subscriptions,
        "publications": options.publications,
        "batch": options.batch,
        "seed": options.seed,
        "environment": environment(),
    }


def _print_table(options: argparse.Namespace, results: dict[str, dict[str, Any]], ratio: float | None) -> None:
    columns = (
        "engine",
        "us_per_publication",
        "us_per_publication_min",
        "us_per_publication_max",
        "matches_per_publication",
        "add_us",
        "add_cpu_us_max",
        "remove_us",
        "bytes_per_subscription",
        "checksum",
    )
    _print_rows(options, columns, results.values())
    if ratio is not None:
        print(f"ratio numpy / index: {ratio}")


def _print_rows(options: argparse.Namespace, columns: Sequence[str], results: Iterable[dict[str, Any]]) -> None:
    described = _described(options)
    print(", ".join(f"{key} {value}" for key, value in described.items() if key != "environment"))
    print(", ".join(f"{key} {value}" for key, value in described["environment"].items()))
    rows = [columns, *[tuple(str(result[column]) for column in columns) for result in results]]
    widths = [max(len(row[place]) for row in rows) for place in range(len(columns))]
    for row in rows:
        print("  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bench.match", description="Time the matching engine alone.")
    parser.add_argument("--workload", choices=workloads.NAMES, default="geofence")
    parser.add_argument("--subscriptions", type=int, default=10_000)
    parser.add_argument(
        "--publications", type=int, help="default 2000; 1000 and 200 for many subscriptions; 3000 with --cold"
    )
    parser.add_argument(
        "--engine", choices=("index", "numpy", "scan", "all"), help="default: index and numpy, and their ratio"
    )
    parser.add_argument(
        "--distribution", choices=("uniform", "zipf"), default="uniform", help="value distribution of sgim"
    )
    parser.add_argument(
        "--permission",
        choices=workloads.PERMISSIONS,
        help="add `district == 3` to each filter, which all or some publications match; ignored: leave filters as is",
    )
    parser.add_argument("--cold", action="store_true", help="compare a new index with a warm one")
    parser.add_argument("--clients", type=int, default=10, help="number of clients that share the subscriptions")
    parser.add_argument("--batch", type=int, default=64, help="publications matched in one call")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--dump", metavar="DIR", help="write the input as JSON lines, then measure")
    return parser


if __name__ == "__main__":
    sys.exit(run_alone(main))
