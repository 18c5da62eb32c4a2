"""Measure the CPU time per match and the memory per key of each kind of subscription rule.

    uv run python -m bench.folds --matches 20000 --keys 100 --json

Every rule processes the same readings, whose timestamps are 1 ms apart. The result is the CPU time of
`RunningRule.take` and `RunningRule.advance` in the best of `--repeats` rounds. Attribute decoding is measured
separately.

`durable_us` is the CPU time in a durable session, which syncs the changed state to disk every `--commit` matches.
`commit_ms` is the wall-clock time of a commit, and `durable_bytes` is the amount written per match. The baseline
`plain` is a durable subscription without a rule, which writes every reading to its queue.

With `--growth 10000,100000`, each of a few rules instead processes three readings per key for each number of keys:
`_us` is the CPU time per reading and `_bytes` the memory per key (by `tracemalloc`), both without limits. `_limited_mb`
is the peak memory under the default `folding.client_bytes`. `top_ratio` compares `top 1000` with `top 10`.
"""

import argparse
import gc
import random
import statistics
import tempfile
import time
import tracemalloc
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from actors.broker.storage.dead_letter_files import DeadLetters
from actors.broker.storage.session_store import SessionStore
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s_per_call
from cluster.config import FoldingSettings
from cluster.connection_point.durable.entries import Entries, ordinary_envelope
from cluster.connection_point.durable.formats import encode_segment
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.journal import Append, Journal, SaveBlock, SaveRule, Write
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import RuleBudget, RuleInput, RuleLimits
from cluster.rules.running import RunningRule

RULES = {
    "when": "when no2 > 95 per station",
    "when_lasting": "when no2 > 95 lasting 10m ended_for 5m per station",
    "when_window": "when mean(no2, 10s) > 60 until mean(no2, 10s) < 50 per station",
    "silent": "silent 10m per station",
    "top_10": "top 10 by no2 desc within 1s",
    "top_10_distinct": "top 10 by no2 desc within 1s distinct station",
    "at_most": "at_most 1 within 10s per station",
    "every": "every 1s urgent no2 > 99",
    "every_latest": "every 1s latest station urgent no2 > 99",
    "only": "only abs(no2 - told(no2)) >= 0.5 * told(no2) per station",
    "show_every": "show mean(no2), count() within 1m every 15s per station",
    "show": "show mean(no2) within 10s per station",
    "ordered": "when no2 > 95 per station ordered",
    "cell": "at_most 1 within 10s per cell(lat, lon, 1000)",
}
GROWING = {
    "window": "when mean(no2, 24h) > 50 or max(no2, 24h) > 200 per station",
    "silent": "silent 1h per station",
    "ordered": "show mean(no2) every 1h per station ordered at time late 1d",
    "every_latest": "every 1d latest station",
    "top_latest": "top 10 by no2 desc within 1h latest station",
    "top_10": "top 10 by no2 desc within 1h distinct station",
    "top_1000": "top 1000 by no2 desc within 1h distinct station",
}
GAP_US = 1000
ROUND_US = 50_000
"""How often the rules' clock advances, in microseconds, as in a connection point."""

type Matches = list[tuple[RuleInput, dict[str, Any]]]


def readings(count: int, keys: int, seed: int, *, has_time: bool = False) -> Matches:
    rng = random.Random(seed)
    places = [(rng.uniform(40.3, 40.5), rng.uniform(-3.8, -3.6)) for _ in range(keys)]
    found = []
    for number in range(count):
        latitude, longitude = places[number % keys]
        attributes = {"station": f"S{number % keys}", "no2": rng.uniform(0, 100), "lat": latitude, "lon": longitude}
        if has_time:
            attributes["time"] = number * GAP_US / 1e6
        payload = msgspec.msgpack.encode(attributes)
        found.append((RuleInput(f"p{number % 7}", 1, number, number * GAP_US, payload), attributes))
    return found


def fold_all(
    rule: str, stream: Iterable[tuple[RuleInput, dict[str, Any]]], budget: RuleBudget | None = None
) -> RunningRule:
    """Run a rule over all readings, and return its evaluator.

    The rule's clock is kept two seconds behind the readings.
    """
    running_rule = RunningRule(parse_rule(rule), 0, RuleLimits(keys=10**6, parts=10**6), budget)
    take, tick = running_rule.take, ROUND_US
    for arrival, attributes in stream:
        now_us = arrival.time_us
        if now_us >= tick:
            running_rule.advance(now_us - 2_000_000)
            tick += ROUND_US
        take(arrival, attributes, now_us)
    return running_rule


def bytes_per_key(rule: str, stream: Matches) -> int:
    """Return the bytes that evaluating a rule allocates per grouping key, or 0 if the rule has no keys."""
    tracemalloc.start()
    running_rule = fold_all(rule, stream)
    size = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    return round(size / len(running_rule.rows)) if running_rule.rows else 0


def traced(rule: str, stream: Matches, budget: RuleBudget | None = None) -> tuple[int, int]:
    """Return the bytes that a rule holds at the end and at its peak, including the readings that it stores."""
    tracemalloc.start()
    copies = ((replace(one, payload=bytes(memoryview(one.payload))), attributes) for one, attributes in stream)
    running_rule = fold_all(rule, copies, budget)
    sizes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    running_rule.close()
    return sizes


def growth(keys: int, seed: int, repeats: int, names: list[str], *, trace: bool) -> dict[str, object]:
    """Measure the named rules of GROWING with a number of keys. `trace` also measures their memory."""
    stream, limit = readings(3 * keys, keys, seed, has_time=True), FoldingSettings().client_bytes
    gc.collect()
    gc.freeze()  # so that garbage collections scan only the rule's state, and not the prepared readings
    results: dict[str, object] = {}
    seconds = {}
    for name in names:
        rule = GROWING[name]
        seconds[name] = min(cpu_s_per_call(partial(fold_all, rule, stream), time.process_time) for _ in range(repeats))
        results[f"{keys}_{name}_us"] = round(seconds[name] / len(stream) * 1e6, 2)
        if not trace:
            continue
        budget = RuleBudget(10**6, limit)
        peak = traced(rule, stream, budget)[1]
        assert budget.size == 0, "closing a rule releases its budget"
        results |= {
            f"{keys}_{name}_bytes": round(traced(rule, stream)[0] / keys),
            f"{keys}_{name}_limited_mb": round(peak / 2**20, 1),
        }
    gc.unfreeze()
    if {"top_10", "top_1000"} <= seconds.keys():
        results[f"{keys}_top_ratio"] = round(seconds["top_1000"] / seconds["top_10"], 2)
    return results


def fold_commits(rule: str, stream: Matches, count: int) -> Iterator[list[Write]]:
    """Feed the readings to a rule evaluator (fold), and yield its state changes after every `count` readings."""
    running_rule = RunningRule(parse_rule(rule), 0, RuleLimits(keys=10**6, parts=10**6))
    recorder = RuleRecorder(running_rule)
    for first in range(0, len(stream), count):
        running_rule.advance(stream[first][0].time_us - 2_000_000)
        for arrival, attributes in stream[first : first + count]:
            running_rule.take(arrival, attributes, arrival.time_us)
        yield [SaveRule(1, 0, *recorder.take())]


def queue_commits(stream: Matches, count: int) -> Iterator[list[Write]]:
    """Yield the writes of a durable session's queue for every `count` readings."""
    store, envelope = MessageStore(Journal()), ordinary_envelope(bytes(4))
    for first in range(0, len(stream), count):
        messages = store.add(
            ((one.publisher, one.instance, one.time_us), one.sequence, one.payload)
            for one, _ in stream[first : first + count]
        )
        store.hold(entries := Entries.of(messages, [envelope] * len(messages)))
        yield [Append(1, first, first + len(messages) - 1, encode_segment([entries])), *store.gather()]


def size_of(write: Write) -> int:
    if isinstance(write, SaveRule):
        return sum(len(record) for _, _, record in write.records)
    assert isinstance(write, Append | SaveBlock), f"the benchmark does not write {write}"
    return len(write.entries if isinstance(write, Append) else write.messages)


def on_disk(name: str, commits: Iterator[list[Write]], matches: int, directory: str | None) -> dict[str, float]:
    """Write state changes to a temporary session store. Return measurements whose keys start with `name`."""
    size, waits = 0, []
    with tempfile.TemporaryDirectory(dir=directory) as folder:
        store = SessionStore(Path(folder, "sessions.db"), DeadLetters(Path(folder, "letters"), 0))
        with closing(store):
            begin = time.process_time()
            for writes in commits:
                size += sum(map(size_of, writes))
                asked = time.perf_counter()
                store.write(writes)
                waits.append(time.perf_counter() - asked)
            spent = time.process_time() - begin
    return {
        f"{name}_durable_us": round(spent / matches * 1e6, 2),
        f"{name}_durable_bytes": round(size / matches),
        f"{name}_commit_ms": round(statistics.median(waits) * 1000, 2),
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--matches", type=int, default=100_000)
    parser.add_argument("--keys", type=int, default=1000, help="number of stations")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--commit", type=int, default=50, help="matches in one commit of a durable session")
    parser.add_argument("--directory", help="directory for the session store (default: a temporary one)")
    parser.add_argument("--growth", metavar="KEYS,...", help="measure growth at these numbers of keys instead")
    parser.add_argument("--rules", nargs="+", choices=GROWING, default=list(GROWING), help="the rules for --growth")
    parser.add_argument("--time-only", action="store_true", help="with --growth, skip the slow tracing of memory")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    results: dict[str, object] = {}
    if options.growth:
        for keys in options.growth.split(","):
            results |= growth(int(keys), options.seed, options.repeats, options.rules, trace=not options.time_only)
        show({**results, **environment()}, as_json=options.json)
        return 0
    stream = readings(options.matches, options.keys, options.seed)
    decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
    begin = time.process_time()
    for arrival, _ in stream:
        decode(arrival.payload)
    results["attributes_us"] = round((time.process_time() - begin) / options.matches * 1e6, 2)
    results |= on_disk("plain", queue_commits(stream, options.commit), options.matches, options.directory)
    for name, rule in RULES.items():
        best = 1e9
        emitted = 0
        for _ in range(options.repeats):
            begin = time.process_time()
            emitted = fold_all(rule, stream).emitted
            best = min(best, time.process_time() - begin)
        results[f"{name}_us"] = round(best / options.matches * 1e6, 2)
        results[f"{name}_bytes"] = bytes_per_key(rule, stream[: 10 * options.keys])
        results[f"{name}_told"] = emitted
        results |= on_disk(name, fold_commits(rule, stream, options.commit), options.matches, options.directory)
    show({**results, **environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_alone(main))
