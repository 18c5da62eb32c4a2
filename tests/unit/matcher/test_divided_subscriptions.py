"""A matcher indexes the parts of a condition or group once, and reports only the parts that have a reading's bucket."""

import random

import msgspec
import pytest

from cluster import parse
from cluster.helpers import fast_paths
from cluster.language import encode_normal
from cluster.language.holds import normal_matches
from cluster.messages import Batch, GroupMember, Run, SubscriptionChange
from cluster.rules.keys import BUCKETS, bucket_bit
from cluster.rules.parser import parse_key
from cluster.wire.columns import UINT32, UINT64, pack, unpack
from cluster.wire.draws import draws_of
from cluster.wire.rounds import packed
from tests.unit.matcher.changes_support import AP4, Bench

FORMS = [parse(text).normal_form for text in ("exists a", "a > 4", "name contains 'x'")]


def hits_of(bench, runs, readings):
    payloads, runs = list(map(msgspec.msgpack.encode, readings)), packed(runs)
    columns = pack(UINT32, map(len, payloads)), b"".join(payloads)
    (sent,) = bench.tell(AP4, Batch(1, [0], 1, runs, [0] * len(runs), [1] * len(runs), *columns))
    result = sent.message
    assert result.members is None
    counts = zip(unpack(UINT32, result.matched), unpack(UINT32, result.notifications), strict=True)
    places, numbers = [place for place, count in counts for _ in range(count)], iter(unpack(UINT32, result.numbers))
    rows = list(zip(places, unpack(UINT64, result.clients), unpack(UINT32, result.matches), strict=True))
    assert len({row[:2] for row in rows}) == len(rows), "one notification for each client"
    return [(place, client << 20 | next(numbers)) for place, client, count in rows for _ in range(count)]


def takes(form, member, run, reading):
    if member is None or not normal_matches(form, reading):
        return normal_matches(form, reading)
    if not member.per:
        return member.buckets >> draws_of(run)[0] % BUCKETS & 1
    key = parse_key(member.per).key(reading, run.publisher)
    return member.buckets & (1 if key is None else bucket_bit(key))


@pytest.mark.parametrize("is_fast", [False, True])
def test_hits_are_those_of_separate_subscriptions(monkeypatch, is_fast):
    monkeypatch.setattr(fast_paths, "ENABLED", is_fast)
    rng, bench, held = random.Random(1), Bench(), {}
    for number in range(1, 300):
        id_, form = rng.choice((1, 2, 3, 2047 << 32)) << 20 | rng.randrange(4), rng.choice([None, *FORMS])
        part = GroupMember(0, 0, True, per=rng.choice(("", "a", "name, publisher()")), buckets=rng.getrandbits(BUCKETS))
        held[id_] = form, rng.choice((None, part, part, part))
        bench.change(SubscriptionChange(number, id_, form and encode_normal(form), held[id_][1]))
        held = {id_: one for id_, one in sorted(held.items()) if one[0]}
        runs = [Run(f"p{at}", 1, at, number, 1, 0, is_single_reading=True) for at in range(rng.randint(1, 6))]
        readings = [{"a": rng.randrange(9), rng.choice(("name", "other")): rng.choice("xy")} for _ in runs]
        due = [(at, id_) for at, run in enumerate(runs) for id_ in held if takes(*held[id_], run, readings[at])]
        assert hits_of(bench, runs, readings) == due
        entries = {(encode_normal(form), member.per if member else id_) for id_, (form, member) in held.items()}
        assert len(bench.machine.index) == len(entries)
