"""Checks a queue of ranges against a dictionary, and sending by ranges against sending one by one."""

import random
from types import SimpleNamespace

import msgpack
import pytest
from msgspec.structs import replace

from cluster.config import Flow
from cluster.connection_point.durable import delivery_progress, entry_ranges, moving
from cluster.connection_point.durable.entries import Entries, HeldMessage, OwedNotification, ordinary_envelope
from cluster.connection_point.durable.entry_ranges import EntryRanges
from cluster.connection_point.journal import SaveSession
from cluster.connection_point.queue import match_index
from cluster.connection_point.queue.guard import Guard
from cluster.wire.columns import UINT32, pack, unpack
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.invariants import check_durable_session


@pytest.mark.parametrize("seed", range(20))
def test_ranges_behave_like_a_sorted_dictionary(seed, monkeypatch):
    rng, ranges, model = random.Random(seed), EntryRanges(), {}
    monkeypatch.setattr(entry_ranges, "RANGE_MAX", longest := rng.choice([1, 4, 1024]))
    for _ in range(200):
        first = rng.choice([rng.randint(1, 60), max(model, default=0) + 1, min(model, default=1)])
        positions = range(first, first + rng.randint(1, 10))
        if model.keys().isdisjoint(positions) and rng.random() < 0.8:
            messages = [HeldMessage(("p", 1, 1), at, b"", rng.randint(1, 50), at) for at in positions]
            added = [OwedNotification(one.number, one, ordinary_envelope(b"")) for one in messages]
            model |= zip(positions, added, strict=True)
            ranges.add(first, Entries.copied(added))
        else:
            removed = ranges.remove(first, positions[-1])
            expected = [model.pop(at) for at in positions if at in model]
            assert [pair for start, part in removed for pair in enumerate(part.messages, start)] == [
                (one.position, one.message) for one in expected
            ]
            assert sum(part.size for _, part in removed) == sum(one.size for one in expected)
        low, high = sorted(rng.randint(0, 70) for _ in range(2))
        sizes = [one.size for at, one in model.items() if low <= at <= high]
        assert ranges.fit(low, high, len(sizes), sum(sizes))
        assert not (sizes and ranges.fit(low, high, len(sizes) - 1, sum(sizes)))
        assert not (sizes and ranges.fit(low, high, len(sizes), sum(sizes) - 1))
        assert list(ranges) == sorted(model)
        assert (len(ranges), ranges.oldest) == (len(model), model.get(min(model, default=0)))
        assert all(0 < len(part.messages) <= longest for part in ranges._ranges)
        for at in range(first - 2, first + 12):
            assert (at in ranges, ranges.get(at)) == (at in model, model.get(at))
            found = ranges.slice(at, 3)
            assert found == [model[at + offset] for offset in range(len(found))]
            assert (at in model) <= len(found) <= 3


@pytest.mark.parametrize("seed", range(20))
def test_the_matches_of_subscriptions_are_found_with_and_without_an_index(seed, monkeypatch):
    rng, ranges, model = random.Random(seed), EntryRanges(), {}
    monkeypatch.setattr(entry_ranges, "RANGE_MAX", rng.choice([3, 1024]))
    monkeypatch.setattr(entry_ranges, "PART_POSITIONS", rng.choice([1, 4, 256]))
    monkeypatch.setattr(entry_ranges, "INDEXED_FROM", rng.choice([0, 12, 2048]))
    monkeypatch.setattr(match_index, "PRUNED_MIN", 2)
    for _ in range(200):
        first = rng.choice([rng.randint(1, 60), max(model, default=0) + 1, min(model, default=1)])
        positions = range(first, first + rng.randint(1, 10))
        if model.keys().isdisjoint(positions):
            added = {at: rng.sample(range(rng.choice([2, 8])), rng.randint(1, 2)) for at in positions}
            envelopes = [ordinary_envelope(pack(UINT32, numbers)) for numbers in added.values()]
            ranges.add(first, Entries.of([HeldMessage(("p", 1, 1), at, b"", 1, at) for at in added], envelopes))
            model |= added
        else:
            ranges.remove(first, positions[-1])
            model = {at: numbers for at, numbers in model.items() if at not in positions}
        wanted, after = set(rng.sample(range(9), rng.randint(0, 2))), rng.choice([0, rng.randint(1, 60)])
        expected = [(at, numbers) for at, numbers in sorted(model.items()) if at > after and wanted & {*numbers}]
        assert [(one.position, list(unpack(UINT32, one.numbers))) for one in ranges.matching(wanted, after)] == expected
        assert set(ranges.subscriptions()) >= {number for numbers in model.values() for number in numbers}
        assert list(ranges.positions_from(after)) == [at for at in sorted(model) if at >= after]


def test_the_index_of_a_queue_that_never_empties_stays_small():
    home = Home(policy="drop_oldest")
    queue = home.session.queue
    home.session.push(chunk(1, 3000))
    for first in range(3001, 100_000, 500):
        home.session.push(chunk(first, 500))
        queue.remove(first, first + 499)
    assert queue.entries._index._size <= 2 * 15 + match_index.PRUNED_MIN + 3


def frames_sent(seed, *, reconnects=False):
    """Return each frame's positions under random limits, permissions, refusals and acknowledgements."""
    rng, sent = random.Random(seed), []
    home = Home(flow=replace(Flow(), flight_bytes=rng.choice([500, 3000, 1 << 20])))
    home.attach(rng.choice([7, 100]))
    session = home.session
    permission = SimpleNamespace(admits=lambda payload: msgpack.unpackb(payload)["n"] % 11 > 0)
    for step in range(60):
        session.push(chunk(100 * step, rng.randint(1, 40)))
        if rng.random() < 0.7:
            home.sync()
        if reconnects and rng.random() < 0.15:
            session.detach(0)
            home.attach(rng.choice([7, 100]))
        batches = session.take(Guard(permission) if rng.random() < 0.2 else None)
        sent.append([[entry.position for entry in batch.entries] for batch in batches])
        flight = sorted(session.progress.flight)
        if flight and rng.random() < 0.3:
            assert session.settlement.refuse([rng.choice(flight)], session.redelivered_for, 0)
        assert session.acknowledge(flight if rng.random() < 0.5 else rng.sample(flight, len(flight) // 2))
        check_durable_session(session)
    return sent


@pytest.mark.parametrize("seed", range(12))
def test_ranges_are_sent_like_single_notifications(seed, monkeypatch):
    by_range = frames_sent(seed)
    assert any(len(frame) > 1 for frames in by_range for frame in frames)
    monkeypatch.setattr(delivery_progress, "RUN_MAX", 1)
    assert by_range == frames_sent(seed)


@pytest.mark.parametrize("seed", range(12))
def test_a_send_order_that_is_listed_in_parts_is_the_same(seed, monkeypatch):
    whole = frames_sent(seed, reconnects=True)
    monkeypatch.setattr(delivery_progress, "RUN_MAX", 4)
    monkeypatch.setattr(delivery_progress, "SPARED_MAX", 2)
    monkeypatch.setattr(delivery_progress, "LISTED_MIN", 10)
    assert whole == frames_sent(seed, reconnects=True)


def test_a_removed_position_may_lie_within_a_range_in_the_send_order():
    home = Home()
    home.attach()
    home.session.push(chunk(1, 4))
    home.sync()
    home.session.progress.ready.insert(2, 99)  # as when a live match is removed between two pages of retained messages
    assert home.take() == [(1, False), (2, False), (3, False), (4, False)]
    check_durable_session(home.session)


@pytest.mark.parametrize(("acknowledged", "remaining"), [(6, [7, 8, 9]), (7, [8, 9]), (9, [])])
def test_a_restart_derives_the_positions_of_a_client_that_keeps_up(acknowledged, remaining):
    home = Home()
    home.attach()
    for first in (1, 4, 7):
        home.session.settlement.acknowledge_range(1, first - 1)  # as an MQTT client's PUBACKs do
        home.session.push(chunk(first, 3))
        home.disk.ask(batch := home.journal.take())
        assert SaveSession not in map(type, batch.writes)
        home.stored()
        home.take()
    if acknowledged > 6:
        home.session.settlement.acknowledge_range(7, acknowledged)
        home.journal.changed(home.session)
        home.sync()
    home.crash()
    check_durable_session(home.session)
    home.session.push(chunk(10, 1))
    home.attach()
    assert home.take() == [*((position, True) for position in remaining), (10, False)]


def test_a_shared_match_during_a_cut_is_stored_with_its_notification():
    """After a crash, the receiver of the move would otherwise queue that publication again."""
    home, match = Home(), (0, "p", 1, 1)
    home.attach()
    residence = home.session.residence
    residence.offer(2, 1)
    residence.cut()
    moving.freeze(home.session)
    home.disk.ask(home.journal.take())  # the session accepts notifications until this is on disk
    residence.shared_matches.append(match)
    home.session.push(chunk(1, 1))
    home.sync()
    home.crash()
    assert (home.session.unsettled, home.session.residence.shared_matches) == (1, [match])
