"""Encodes a rule's results as notifications for a client's queue."""

import msgspec

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.counters import Counters
from cluster.rules.keys import key_values
from cluster.rules.rows import RuleResult
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64
from cluster.wire.frames import Facts

NO_ATTRIBUTES = msgspec.msgpack.encode({})


def result_chunk(counters: Counters, number: int, results: list[RuleResult], *, initial: bool = False) -> Chunk:
    """Count the results of subscription `number`, and return them as one chunk."""
    counters["told"] += len(results)
    runs: dict[tuple[str, int, int], int] = {}  # the index of each distinct (publisher, instance, time)
    run_indexes, sequences, payloads, facts = [], [], [], []
    for result in results:
        arrival = result.arrival
        counters["told_late"] += result.late
        if arrival is None:  # the result carries no reading, so it has no publisher
            run_header = "", 0, result.at_us
            sequences.append(0)
            payloads.append(NO_ATTRIBUTES if result.values is None else msgspec.msgpack.encode(result.values))
        else:
            run_header = arrival.publisher, arrival.instance, arrival.time_us
            sequences.append(arrival.sequence)
            payloads.append(arrival.payload)
        run_indexes.append(runs.setdefault(run_header, len(runs)))
        key = None if result.key is None else list(key_values(result.key))
        facts.append(
            Facts(result.number, result.what, key, result.at_us, result.since_us, result.rank, result.late, initial)
        )
    return Chunk(
        list(runs),
        columns.pack(UINT32, run_indexes),
        columns.pack(UINT64, sequences),
        columns.pack(UINT32, list(map(len, payloads))),
        columns.pack(UINT32, [1] * len(results)),  # each result matches exactly one subscription
        columns.pack(UINT32, [number] * len(results)),
        b"".join(payloads),
        facts,
    )
