"""Tests that sealing a segment is exact and regularly yields the interpreter, which it shares with the exit point."""

import random

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from cluster.exit_point.marks import WrittenMarks
from cluster.exit_point.matched import FEW, rows_of, stored_attributes
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.output import sealing
from cluster.output.rows import attributes_of
from cluster.output.schema import SCHEMA
from cluster.output.sealing import table_of_rows
from cluster.output.write_ahead import Rows
from cluster.wire.columns import U32, U64
from cluster.wire.content import payload_attributes, take_content

NAMES = {1: "lab", 2: "hall", 3: "roof"}
VALUES = [1.5, -0.0, 7, -(2**63), 2**64 - 1, "", "é", True, False, None]


def record(offset: int, matching: list[dict[int, list[int]]]) -> Rows:
    """Build a record. `matching` has one dict per publication: client -> matching subscription numbers."""
    payloads = [msgspec.msgpack.encode({"n": offset + place}) for place in range(len(matching))]
    hits = MatcherHits(
        np.arange(len(matching), dtype=U32).tobytes(),
        np.array([len(clients) for clients in matching], U32).tobytes(),
        np.array([client for clients in matching for client in clients], U64).tobytes(),
        np.array([len(numbers) for clients in matching for numbers in clients.values()], U32).tobytes(),
        np.array([one for clients in matching for numbers in clients.values() for one in numbers], U32).tobytes(),
        np.array([len(payload) for payload in payloads], U32).tobytes(),
        b"".join(payloads),
    )
    run = MatchedRun("meter", 1, offset + 1, len(matching), 0, 1_500_000_000_000_000, 0)
    return Rows(offset, 0, 0, Matched(1, len(matching), [run], [hits]))


def clients_of(rng: random.Random, most: int) -> dict[int, list[int]]:
    chosen = rng.sample(sorted(NAMES), rng.randint(1, len(NAMES)))
    return {client: rng.sample(range(10_000), rng.randint(1, most)) for client in chosen}


@pytest.mark.full(after=1)
@pytest.mark.parametrize("most", [1, FEW // 2, FEW, 4 * FEW])
def test_what_matched_is_listed_ascending_however_much_it_is(most: int) -> None:
    rng = random.Random(most)
    matching = [clients_of(rng, most) for _ in range(1200)]
    records = [record(at, matching[at : at + 7]) for at in range(0, len(matching), 7)]
    table = table_of_rows(3, records, NAMES)
    assert table.schema == SCHEMA
    assert all(column.num_chunks == 1 for column in table.columns)
    assert table.column("offset").to_pylist() == list(range(len(matching)))
    assert table.column("sequence").to_pylist() == list(range(1, len(matching) + 1))
    for given, subscriptions, clients in zip(
        matching, table.column("subscriptions").to_pylist(), table.column("clients").to_pylist(), strict=True
    ):
        expected = [client << SUBSCRIPTION_BITS | one for client, numbers in given.items() for one in numbers]
        assert subscriptions == sorted(expected)
        assert clients == sorted(NAMES[client] for client in given)


def test_sealing_yields_between_small_steps(monkeypatch):
    monkeypatch.setattr(sealing, "STEP_BYTES", 100 * sealing.ROW_BYTES)
    decoded = [0]

    def counted(payload):
        decoded[-1] += 1
        return stored_attributes(payload)

    monkeypatch.setattr(sealing, "stored_attributes", counted)
    assert len(table_of_rows(0, [record(0, [{1: [1]}] * 1000)], NAMES, lambda: decoded.append(0))) == sum(decoded)
    assert max(decoded) <= 100


def random_records(rng):
    """Yield records with several matchers and publishers, duplicates, unmatched publications and MQTT content."""
    offset, sequences, settled = 0, dict.fromkeys("abé", 0), dict.fromkeys("abé", 0)
    for epoch in range(60):
        runs, payloads, hits = [], [], []
        for name in rng.choices("abé", k=rng.randint(1, 4)):
            count, first, skipped = rng.choice([1, 1, 5]), sequences[name] + 1, rng.choice([0, 0, 0, 1])
            settled[name] = rng.choice([first - 1, settled[name]])
            sequences[name] += count
            runs.append(MatchedRun(name, 2**63, first, count, skipped, epoch, rng.choice([0, 9]), 0, settled[name]))
            for _ in range(count):
                content = payload_attributes(b"x" * rng.randrange(30), 0, False, 8) if rng.random() < 0.5 else {}
                payloads.append(
                    msgspec.msgpack.encode(content | {f"v{at}": rng.choice(VALUES) for at in range(epoch % 4)})
                )
        for matcher in range(rng.randint(1, 3)):
            places = sorted(rng.sample(range(len(payloads)), rng.randint(1, len(payloads))))
            matching = [{client: [matcher, 9 - matcher] for client in rng.sample(range(1, 6), at % 3)} for at in places]
            columns = {"matched": np.array(places, U32).tobytes(), "payload": b"".join(payloads[at] for at in places)}
            lengths = np.array([len(payloads[at]) for at in places], U32).tobytes()
            hits.append(replace(record(0, matching).matched.hits[0], lengths=lengths, **columns))
        rows = len(list(rows_of(Matched(epoch, 0, runs, hits))))
        yield Rows(offset, 100 + epoch, 0, Matched(epoch, rows, runs, hits))
        offset += rows


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(8))
def test_columns_hold_the_rows_of_the_records(seed, monkeypatch):
    monkeypatch.setattr(sealing, "GROUP_BYTES", 8**seed)
    records, names = list(random_records(random.Random(seed))), NAMES | {4: "lab"}
    expected = [(one, at, row) for one in records for at, row in enumerate(rows_of(one.matched))]
    table = table_of_rows(3, records, names)
    table.validate(full=True)
    for found, (one, at, row) in zip(table.to_pylist(), expected, strict=True):
        attributes = msgspec.msgpack.decode(row.payload)
        take_content(attributes)
        assert repr(sorted(attributes_of(found).items())) == repr(sorted(attributes.items()))
        identity = one.offset + at, 3, one.matched.epoch, row.run.publisher, 2**63, row.sequence
        assert tuple(found.values())[:6] == identity
        stamps = [time and time.microsecond for time in list(found.values())[6:9]]
        assert stamps == [row.run.published_us or None, row.run.time_us, one.released_us]
        assert found["subscriptions"] == list(row.subscriptions())
        assert found["clients"] == sorted({sealing.client_name(client, names) for client in row.clients})


@pytest.mark.parametrize("seed", range(8))
def test_skipping_acknowledged_runs_gives_the_same_marks(seed):
    records = [one.matched for one in random_records(random.Random(seed))]
    singly, together = WrittenMarks(), WrittenMarks()
    for first in range(0, len(records), 6):
        for matched in records[first : first + 6]:
            singly.add(matched)
        fresh = together.take_all(records[first : first + 6])
        assert list(together.upto.items()) == list(singly.upto.items())
        assert fresh == list(singly.upto)[-len(fresh) :]
        unmatched = [{key: one.pairs() for key, one in marks.unmatched.items()} for marks in (singly, together)]
        assert unmatched[0] == unmatched[1]
