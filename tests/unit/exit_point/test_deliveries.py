"""Tests that both join implementations produce the same messages, tokens and outcomes as `plain_join`."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from cluster.exit_point import join, small_join
from cluster.exit_point.deliveries import deliveries
from cluster.exit_point.handover import Pending, Publisher
from cluster.exit_point.settlement import Settlement
from cluster.language import encode_normal
from cluster.language.normal import OneOf
from cluster.messages import GroupMember, Result, Run, client_key
from cluster.messages.ids import subscription_id
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack
from cluster.wire.results import PUBLISHER_PREFIX
from tests.unit.exit_point.plain_join import plain_deliveries

GRANT = ("another scope", encode_normal(((OneOf("level", (1,)),),)))


@pytest.fixture(autouse=True)
def each_message_has_its_own_publications(monkeypatch):
    monkeypatch.setattr(join, "SHARED_FROM", 10**6)


def random_member(rng, names):
    """Return a random shared-group member. Equal names model a session that is moving, or that has a successor."""
    result_filter = rng.choice(["", 'condition == "c"', 'condition == "c" and level == 2'])
    grant = rng.choice([None, GRANT]) if result_filter else None
    group, per = rng.choice([(7, ""), (2**64 - 1, ""), (8, "level, text"), (9, "absent"), (10, "publisher()")])
    login = {"session": rng.choice([0, 5, 5, 6, -1, 2**64 - 1]), "login_us": rng.randrange(3)}
    return GroupMember(group, rng.choice(names), rng.random() < 0.7, result_filter, grant, per, **login)


def random_batch(rng, *, shared, most=6):
    longest = rng.choice([1, most])
    publishers = ["a", "b", PUBLISHER_PREFIX + "c"]
    runs = [
        Run(rng.choice(publishers), 1, 9, rng.randrange(1, 2**62), rng.randint(1, longest), at, can_wait=at != 3)
        for at in range(rng.randint(1, 5))
    ]
    count = sum(run.count for run in runs)
    payloads = [
        msgspec.msgpack.encode({"condition": "c", "level": rng.randint(1, 2), "text": "x" * at}) for at in range(count)
    ]
    slots = rng.sample([0, 1, 5, 2047], rng.choice([1, 1, 2, 4]))
    clients = sorted({client_key(rng.choice(slots), rng.choice([0, 1, 2, 2**32 - 1])) for _ in range(most)})
    clients = clients[: rng.choice([1, most])]
    names = [rng.getrandbits(64) for _ in range(4)]
    results = []
    for matcher in range(rng.choice([1, 1, 2, 4])):
        numbers = range(10 * matcher, 10 * matcher + 3)
        places = sorted(rng.sample(range(count), rng.choice([count, rng.randint(0, count)])))
        least, most_hits = rng.choice([0, 1, 1]), rng.choice([1, 3])  # 0 clients occur with `output.all`
        own = [sorted(rng.sample(clients, rng.randint(least, len(clients)))) for _ in places]
        hits = [rng.sample(numbers, rng.randint(1, most_hits)) for some in own for _ in some]
        ids = [subscription_id(client, number) for client in clients for number in numbers]
        members = {one: random_member(rng, names) for one in ids if shared and rng.random() < 0.6}
        columns = (
            pack(UINT32, places),
            pack(UINT32, map(len, own)),
            pack(UINT64, [client for some in own for client in some]),
            pack(UINT32, map(len, hits)),
            pack(UINT32, [number for some in hits for number in some]),
            pack(UINT32, [len(payloads[place]) for place in places]),
            b"".join(payloads[place] for place in places),
        )
        results.append(Result(1, [0], 0, 1, runs, [], *columns, members or None))
    return runs, results, set(rng.sample(range(count), rng.choice([0, 0, rng.randint(0, count)])))


def outcome(function, runs, results, skipped, *, shared):
    owed = [((run.publisher, 1), Publisher(), Pending(run.time_us % 2, 9, 1, [], outcome=(0, 2, 3))) for run in runs]
    settlement = Settlement(1)
    matched, messages = function(runs, results, skipped, owed, settlement.new_tokens)
    messages = [(slot, replace(one, can_wait=False)) for slot, one in messages]
    if shared:
        messages = [(slot, with_sorted_numbers(one)) for slot, one in messages]
    return matched, messages, owed, settlement.tokens


def with_sorted_numbers(message):
    numbers = cut(message.numbers, [4 * count for count in unpack(UINT32, message.matches)])
    return replace(message, numbers=[sorted(unpack(UINT32, one)) for one in numbers])


@pytest.mark.full(after=1)
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("limit", [0, 10**6], ids=["numpy", "small"])
def test_messages_tokens_and_outcomes_are_those_of_the_plain_loop(monkeypatch, limit, shared):
    monkeypatch.setattr(small_join, "NOTIFICATIONS_MAX", limit)
    monkeypatch.setattr(small_join, "MERGED_MAX", limit)
    rng = random.Random(1)
    for _ in range(250):
        batch = random_batch(rng, shared=shared)
        assert outcome(deliveries, *batch, shared=shared) == outcome(plain_deliveries, *batch, shared=shared)


@pytest.mark.full
def test_large_batches_whose_sort_key_exceeds_a_word():
    rng = random.Random(2)
    for _ in range(12):
        batch = random_batch(rng, shared=False, most=600)
        assert outcome(deliveries, *batch, shared=False) == outcome(plain_deliveries, *batch, shared=False)


def notifications(message):
    """Return the per-client notifications in a Deliver message, with their delivery tokens."""
    run, sequence = unpack(UINT32, message.run), unpack(UINT64, message.sequence)
    payloads = cut(message.payload, unpack(UINT32, message.lengths))
    rows = [(message.runs[run[at]], sequence[at], payloads[at]) for at in unpack(UINT32, message.publication)]
    return rows, message.sessions, message.notifications, message.matches, message.numbers


def test_messages_that_share_their_publications_give_each_client_the_same(monkeypatch):
    monkeypatch.setattr(small_join, "NOTIFICATIONS_MAX", 0)
    monkeypatch.setattr(join, "SHARED_FROM", 0)
    rng = random.Random(3)
    for _ in range(250):
        batch = random_batch(rng, shared=False)
        matched, messages, _, tokens = outcome(deliveries, *batch, shared=False)
        plain_matched, plain, _, plain_tokens = outcome(plain_deliveries, *batch, shared=False)
        assert matched == plain_matched
        assert [(slot, notifications(one)) for slot, one in messages] == [(at, notifications(one)) for at, one in plain]
        assert all([run[3] for run in one.runs] == list(plain_tokens) for _, one in messages)
        assert all(pending.handed == len(messages) for _, _, pending in tokens.values())


@pytest.mark.parametrize(("waits", "expected"), [([True], False), ([True, True], True), ([True, False], False)])
def test_the_confirmation_of_several_readings_can_wait_if_all_can(waits, expected):
    runs = [Run(f"d{at}", 1, 9, 1, 1, 0, can_wait=can_wait) for at, can_wait in enumerate(waits)]
    ones = pack(UINT32, [1] * len(runs))
    clients = pack(UINT64, [client_key(slot, 1) for slot in range(len(runs))])
    result = Result(1, [0], 0, 1, runs, [], pack(UINT32, range(len(runs))), ones, clients, ones, ones, ones, b"ab")
    owed = [((run.publisher, 1), Publisher(), Pending(0, 9, 1, [])) for run in runs]
    _, messages = deliveries(runs, [result], (), owed, Settlement(1).new_tokens)
    assert [message.can_wait for _, message in messages] == [expected] * len(runs)
