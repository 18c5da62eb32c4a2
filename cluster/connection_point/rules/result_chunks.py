"""Encodes a rule's results as notifications for a client's queue."""

from __future__ import annotations

import msgspec

from cluster.connection_point.delivery.queue.chunk import Chunk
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
    runs: dict[tuple[str, int, int], int] = {}
    run, sequences, payloads, facts = [], [], [], []
    for one in results:
        arrival = one.arrival
        counters["told_late"] += one.late
        if arrival is None:
            name = "", 0, one.at_us
            sequences.append(0)
            payloads.append(NO_ATTRIBUTES if one.values is None else msgspec.msgpack.encode(one.values))
        else:
            name = arrival.publisher, arrival.instance, arrival.time_us
            sequences.append(arrival.sequence)
            payloads.append(arrival.payload)
        run.append(runs.setdefault(name, len(runs)))
        key = None if one.key is None else list(key_values(one.key))
        facts.append(Facts(one.number, one.what, key, one.at_us, one.since_us, one.rank, one.late, initial))
    return Chunk(
        list(runs),
        columns.pack(UINT32, run),
        columns.pack(UINT64, sequences),
        columns.pack(UINT32, list(map(len, payloads))),
        columns.pack(UINT32, [1] * len(results)),
        columns.pack(UINT32, [number] * len(results)),
        b"".join(payloads),
        facts,
    )
