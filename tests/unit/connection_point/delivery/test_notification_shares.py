"""However a Deliver is split, each session gets only its own notifications and their publishers' names."""

import random
from collections import defaultdict

import pytest

from cluster.connection_point.delivery import equal_shares, notification_shares
from cluster.connection_point.queue.chunk import Chunk
from cluster.messages import Deliver
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack


def random_case(rng):
    """Return a random Deliver, its runs' publisher names, and the per-session shares it was built from."""
    count, most_hits = rng.randint(1, 12), rng.choice([1, 3])
    drawn = sorted(rng.choices(range(rng.randint(1, 4)), k=count))
    run_of = [sorted(set(drawn)).index(run) for run in drawn]
    names = [(f"p{run}", 1, run) for run in range(run_of[-1] + 1)]
    sequences = [rng.getrandbits(62) for _ in range(count)]
    payloads = [rng.randbytes(rng.randint(0, 5)) for _ in range(count)]
    least = rng.choice([1, 1, count])
    shares = []
    for session in range(7, 7 + rng.randint(1, 5)):
        chosen = sorted(rng.sample(range(count), rng.randint(least, count)))
        used = sorted({run_of[place] for place in chosen})
        matches = [rng.randint(1, most_hits) for _ in chosen]
        chunk = Chunk(
            [names[run] for run in used],
            pack(UINT32, [used.index(run_of[place]) for place in chosen]),
            pack(UINT64, [sequences[place] for place in chosen]),
            pack(UINT32, [len(payloads[place]) for place in chosen]),
            pack(UINT32, matches),
            pack(UINT32, rng.choices(range(2), k=sum(matches))),
            b"".join(payloads[place] for place in chosen),
        )
        shares.append((session, chunk, used, chosen))
    sessions, chunks, _, chosen = zip(*shares, strict=True)
    message = Deliver(
        [(*name, 0) for name in names],
        pack(UINT32, run_of),
        pack(UINT64, sequences),
        pack(UINT32, map(len, payloads)),
        b"".join(payloads),
        pack(UINT32, sessions),
        pack(UINT32, map(len, chosen)),
        pack(UINT32, [place for own in chosen for place in own]),
        b"".join(chunk.matches for chunk in chunks),
        b"".join(chunk.numbers for chunk in chunks),
    )
    return message, names, shares


@pytest.mark.parametrize("many", [0, 10**6], ids=["numpy", "plain"])
def test_a_message_is_split_into_the_shares_that_it_was_made_of(monkeypatch, many):
    monkeypatch.setattr(notification_shares, "MANY", many)
    monkeypatch.setattr(notification_shares, "MANY_EACH", 0)
    rng = random.Random(1)
    for _ in range(300):
        message, names, expected = random_case(rng)
        found = notification_shares.shares(message, names)
        assert [(number, chunk, used, list(chosen)) for number, chunk, used, chosen in found] == expected


def notifications(message):
    """Return each session's notifications, as (run, sequence, subscription numbers, payload)."""
    found = defaultdict(list)
    for session, chunk, _, _ in notification_shares.shares(message, message.runs):
        numbers = cut(chunk.numbers, [4 * count for count in unpack(UINT32, chunk.matches)])
        payloads = cut(chunk.payload, unpack(UINT32, chunk.lengths))
        runs = [chunk.runs[run] for run in unpack(UINT32, chunk.run)]
        found[session] += zip(runs, unpack(UINT64, chunk.sequence), numbers, payloads, strict=True)
    return found


def test_merged_messages_give_each_session_its_notifications_in_their_order():
    rng = random.Random(1)
    for _ in range(200):
        messages = [random_case(rng)[0] for _ in range(rng.randint(1, 9))]
        expected = defaultdict(list)
        for message in messages:
            for session, own in notifications(message).items():
                expected[session] += own
        assert notifications(notification_shares.merged(messages)) == expected


@pytest.mark.parametrize("large_bytes", [3, 5, 100])
def test_grouping_and_dividing_shares_changes_no_notification(monkeypatch, large_bytes):
    rng = random.Random(large_bytes)
    messages = [random_case(rng)[0] for _ in range(300)]
    expected = list(map(notifications, messages))
    monkeypatch.setattr(equal_shares, "SESSIONS_MIN", 0)
    monkeypatch.setattr(equal_shares, "LARGE_BYTES", large_bytes)
    assert any(map(equal_shares.grouped, messages))
    assert list(map(notifications, messages)) == expected


def test_a_file_for_all_is_not_copied_for_sessions_that_get_other_messages_too():
    count, file = 100, bytes(equal_shares.LARGE_BYTES)
    payloads = [bytes([number]) for number in range(count)] + [file]
    message = Deliver(
        [("p", 1, 1, 0)],
        bytes(4 * len(payloads)),
        pack(UINT64, range(len(payloads))),
        pack(UINT32, map(len, payloads)),
        b"".join(payloads),
        pack(UINT32, range(count)),
        pack(UINT32, [2] * count),
        pack(UINT32, [index for number in range(count) for index in (number, count)]),
        pack(UINT32, [1] * 2 * count),
        pack(UINT32, [number % 3 for number in range(count) for _ in range(2)]),
    )
    chunks = [chunk for _, chunk, _, _ in notification_shares.shares(message, message.runs) if file in chunk.payload]
    assert (len(chunks), len(set(map(id, chunks))), len({id(one.payload) for one in chunks})) == (count, 3, 1)
