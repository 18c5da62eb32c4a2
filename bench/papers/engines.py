"""Compares a published matching algorithm (SGIM or the covering forest) with Kittiwake's index, on the same data.

The index starts from encoded publications and returns sorted hits. The paper's engine gets decoded publications and
returns unsorted matches, which favours it. Its operation counts are independent of the implementation language.
"""

import statistics
import time
from typing import Any

import numpy as np

from bench import workloads
from bench.papers import measuring
from bench.papers.forest import Forest
from bench.papers.sgim import Sgim
from cluster.index import Index

BATCH = 64


def compare(kind: type[Sgim | Forest], source: workloads.Source, repeats: int) -> dict[str, Any]:
    """Return the measurements for one workload. Times and counts are per publication, except `build_us`."""
    filters = list(source.conditions)
    publications = source.publications()
    begin = time.thread_time()
    engine = kind(filters)
    build_us = (time.thread_time() - begin) / len(filters) * 1e6
    index = Index()
    for subscription, conditions in enumerate(filters):
        index.add(subscription, workloads.form(conditions), 0)
    batches = measuring.batches_of(publications, BATCH)
    measuring.warm_up(index, batches)

    expected = measuring.in_order(measuring.index_matches(index, batches))
    found = measuring.in_order(measuring.pairs(number, engine.match(one)) for number, one in enumerate(publications))
    counts = {name: round(count / len(publications), 1) for name, count in engine.counts.items()}
    if isinstance(engine, Sgim):
        counts["naive_predicates"] = round(statistics.fmean(map(engine.naive_predicates, publications)), 1)
    else:
        counts["roots"] = len(engine.roots)

    def match_all() -> None:
        for publication in publications:
            engine.match(publication)

    jobs = {"engine_us": match_all, "index_us": lambda: measuring.match_all(index, batches)}
    times = measuring.cpu_us(jobs, repeats, len(publications))
    return {
        "matches": round(len(expected) / len(publications), 1),
        **counts,
        "build_us": round(build_us, 1),
        **measuring.summary("engine_us", times["engine_us"]),
        **measuring.summary("index_us", times["index_us"]),
        "equal": np.array_equal(found, expected),
    }
