"""A batch of single readings is delivered like any other."""

from __future__ import annotations

import random

from msgspec.structs import replace

from cluster.exit_point.deliveries import deliveries
from cluster.exit_point.handover import Pending, Publisher
from cluster.exit_point.matched import merge
from cluster.exit_point.reading_deliveries import only_connection_point, reading_delivery
from cluster.exit_point.settlement import Settlement
from cluster.messages import Result, Run, client_key
from cluster.wire.columns import UINT32, UINT64, pack


def random_result(rng):
    runs = [
        Run(f"d{rng.randrange(5)}", 1, 9, place + 1, 1, rng.randrange(99), can_wait=rng.random() < 0.8)
        for place in range(8)
    ]
    places = sorted(rng.sample(range(8), rng.randint(1, 8)))
    clients = [client_key(rng.choice([2] * 9 + [3]), number) for number in range(rng.randint(1, 4))]
    hits = [sorted(rng.sample(clients, rng.randint(1, len(clients)))) for _ in places]
    matches = [rng.randint(1, 3) for own in hits for _ in own]
    lengths = [rng.randint(1, 9) for _ in places]
    columns = (
        pack(UINT32, places),
        pack(UINT32, map(len, hits)),
        pack(UINT64, [client for own in hits for client in own]),
        pack(UINT32, matches),
        pack(UINT32, range(sum(matches))),
        pack(UINT32, lengths),
    )
    return Result(1, [0], 0, 1, runs, [], *columns, rng.randbytes(sum(lengths)))


def owed_for(result):
    return [((run.publisher, 1), Publisher(), Pending(0, run.client, run.first_sequence, [])) for run in result.runs]


def test_message_tokens_and_outcomes_are_those_of_the_general_path():
    rng = random.Random(1)
    for _ in range(500):
        result = random_result(rng)
        found, general, quick = merge([result]), Settlement(1), Settlement(1)
        general_owed, quick_owed = owed_for(result), owed_for(result)
        (slot, message, _), *others = deliveries(result.runs, found, found, general_owed, general.token)
        assert only_connection_point(result) == (None if others else slot)
        if not others:
            can_wait = all(result.runs[place].can_wait for place in found)
            assert reading_delivery(result, quick_owed, quick.new_tokens) == replace(message, can_wait=can_wait)
            assert (quick_owed, quick.tokens) == (general_owed, general.tokens)
