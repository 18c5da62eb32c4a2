"""Asserts the internal invariants of the SDK's and the connection point's data structures. The checks are slow."""

from collections import Counter
from collections.abc import Mapping

from cluster.client.core.positions import Positions
from cluster.client.core.publishing import Publishing
from cluster.client.core.requests import NO_NUMBER, Requests
from cluster.connection_point.durable import delivery_progress
from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.paused_queue import PausedQueue
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.reservations import Reservations
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.settlement import Reader
from cluster.connection_point.queue.conflation import Key, Newest
from cluster.connection_point.queue.outbox import _LATEST, _OLDEST, MemoryQueue
from cluster.connection_point.retained import store as retained_store
from cluster.connection_point.retained.index import AttributeIndex, EntryId, RetainedIndex
from cluster.connection_point.retained.store import RetainedStore, _sharer, attributes_of
from cluster.wire.columns import UINT32, unpack


def check_positions(positions: Positions) -> None:
    assert list(positions._outstanding) == sorted(positions._outstanding)
    assert positions.queued == list(positions._outstanding.values()).count("queued")
    assert positions.refused == {one for one, state in positions._outstanding.items() if state == "refused"}
    assert positions.delays.keys() <= positions.refused
    assert all(one <= positions.highest for one in positions._acked_ahead)
    assert positions._unsent_handouts | positions._handed_out <= positions._outstanding.keys()
    assert not positions._acked_ahead & positions._outstanding.keys()
    assert set(positions._unsent_acks) - positions._acked_ahead <= set(range(positions.upto + 1))


def check_publishing(publishing: Publishing) -> None:
    chunks = [*publishing._sent, *publishing._unsent]
    assert all(chunk.count > 0 for chunk in chunks)
    assert all(chunk.size == sum(map(len, chunk.packed[chunk.start :])) for chunk in chunks)
    expected = publishing.acknowledged + 1
    for chunk in chunks:
        assert chunk.first_sequence == expected
        expected = chunk.end
    assert expected == publishing.next_sequence
    assert publishing._admitted_bytes == sum(chunk.size for chunk in chunks)
    assert publishing._in_flight_bytes == sum(chunk.size for chunk in publishing._sent)
    assert publishing._in_flight_upto == publishing.acknowledged + sum(chunk.count for chunk in publishing._sent)
    assert all(offer.first_sequence for offer in publishing._unsettled)
    assert not any(offer.first_sequence for offer in publishing._offers)


def check_requests(requests: Requests) -> None:
    assert all(request.id == id for id, request in requests._pending.items())
    about = (
        one
        for one in requests._pending.values()
        if one.number != NO_NUMBER and one.kind not in ("check fit", "emit state")
    )
    assert all(request.number in requests._entries for request in about)
    assert requests._restoring <= requests._pending.keys()
    assert requests._entries.keys() >= set(requests._to_restore)
    for number, entry in requests._entries.items():
        kinds = [request.kind for request in requests._pending.values() if request.number == number]
        assert entry.closing == ("close" in kinds)
        assert entry.filter is not None or entry.closing or "open" in kinds


def check_durable_session(session: DurableSession) -> None:
    queue, reservations = session.queue, session.reservations
    _check_unsettled(queue)
    _check_reservations(reservations)
    _check_progress(session.progress)
    _check_paused(session.paused)
    assert session.is_connected == (session.settlement.reader is Reader.CONNECTED)
    upto = session.upto
    ranges = [(position, position) for position in queue.entries]
    ranges += [(max(first, upto + 1), last) for first, last in queue.settled.pairs() if last > upto]
    ranges += [(one.next, one.last) for one in reservations._ranges.values() if one.next <= one.last]
    expected = upto + 1
    for first, last in sorted(ranges):
        assert first == expected, f"positions from {expected} to {first - 1} are lost, or {first} is there twice"
        expected = last + 1
    assert expected == queue.next, f"positions from {expected} on are lost"


def _check_unsettled(queue: UnsettledQueue) -> None:
    assert queue.bytes == sum(entry.size for entry in queue.entries.values())
    assert list(queue.entries) == sorted(queue.entries), "positions ascend"
    assert not any(position in queue.settled for position in queue.entries)
    assert queue.bytes == sum(one.size for one in queue.entries._ranges)
    queue.settled.check()


def _check_reservations(reservations: Reservations) -> None:
    assert list(reservations.serving) == list(reservations._ranges)


def _check_progress(progress: DeliveryProgress) -> None:
    queue = progress._queue
    assert all(position in queue.entries for position in progress.flight)
    assert all(position in queue.entries for position in progress.deliveries)
    unlisted = queue.entries.positions_from(progress._unlisted_from) if progress._unlisted_from else ()
    assert progress.delayed.keys() <= {*progress.flight, *progress.ready, *unlisted}
    assert not progress._unlisted_from or len(progress.ready) > delivery_progress.SPARED_MAX + 1
    assert progress.retries.keys() <= progress.deliveries.keys()
    assert all(position in queue.entries for position in progress.exempt)
    assert len(progress.flight) <= min(progress._used, progress.window) + len(progress.exempt)
    assert all(position <= queue.stored for position in progress.flight), "sent and not stored"
    assert not queue.unstored.intersection(progress.flight), "sent and not stored"


def _check_paused(paused: PausedQueue) -> None:
    assert paused.bytes == sum(entry.size for entry in paused.entries.values())
    assert list(paused.entries) == sorted(paused.entries)
    for entry in paused.entries.values():
        assert (paused.numbers | paused._closed).issuperset(unpack(UINT32, entry.numbers))


def check_memory_queue(queue: MemoryQueue) -> None:
    entries = list(queue._queue.values())
    assert [entry.number for entry in entries] == list(queue._queue) == sorted(queue._queue)
    assert queue._messages == sum(len(entry.chunk) for entry in entries)
    assert queue._bytes == sum(entry.chunk.size for entry in entries)
    assert queue._fresh_messages == sum(len(entry.chunk) for entry in queue._fresh)
    assert queue._fresh_bytes == sum(entry.chunk.size for entry in queue._fresh)
    assert list(queue._droppable) == [one.number for one in entries if one.strictness in (_OLDEST, _LATEST)]
    assert all(len(entry.chunk) for entry in [*entries, *queue._fresh])
    assert all(len(entry.chunk) == 1 for entry in entries if entry.strictness == _LATEST)
    assert queue.is_prompt or list(queue._beyond) == entries[len(entries) - len(queue._beyond) :]
    assert [entry for entry in entries if entry.beyond] == list(queue._beyond)
    assert queue._beyond_messages == sum(len(entry.chunk) for entry in queue._beyond)
    assert queue._beyond_bytes == sum(entry.chunk.size for entry in queue._beyond)
    assert queue.is_prompt or not (queue._over() and queue._droppable), "over the limit with something that may go"
    if queue._index is not None:
        parts = queue._index._parts
        assert all(
            one.number in parts.get(number, ()) for one in entries for number in unpack(UINT32, one.chunk.numbers)
        )
    check_newest(queue._newest)
    assert len(queue._newest._keys) == sum(entry.strictness == _LATEST for entry in entries)


def check_newest(newest: Newest) -> None:
    keys: dict[int, list[Key]] = {}
    for key, claims in newest._claims.items():
        assert claims, f"an empty list for {key}"
        numbers = [number for claim in claims for number in unpack(UINT32, claim.numbers)]
        assert len(numbers) == len(set(numbers)), f"two claims on {key} of one subscription"
        assert all(claim.numbers for claim in claims), f"an empty claim on {key}"
        for claim in claims:
            keys.setdefault(claim.item, []).append(key)
    assert {item: set(own) for item, own in keys.items()} == {item: set(own) for item, own in newest._keys.items()}
    assert all(len(own) == len(set(own)) for own in newest._keys.values())


def check_retained_store(store: RetainedStore) -> None:
    assert store.bytes == sum(entry.size for entry in store._entries.values())
    expiring = [(one.expires_ms, entry_id) for entry_id, one in store._entries.items() if one.expires_ms is not None]
    assert sorted(expiring) == list(store._expiring)
    _check_retained_index(
        store.index, {entry_id: attributes_of(entry.payload) for entry_id, entry in store._entries.items()}
    )
    assert len(store._withdrawn) <= retained_store.WITHDRAWALS_REMEMBERED
    assert store._usage.count_by_sharer == Counter(_sharer(*one) for one in store._entries.items())
    assert store._decided_usage.bytes == sum(entry.size for entry in store._entries.values() if entry.decided)
    assert not any(entry_id in store._withdrawn for entry_id in store._entries)
    named = {entry_id: entry for entry_id, entry in store._entries.items() if entry.key}
    assert store._holders == {entry.key: entry_id for entry_id, entry in named.items() if entry.decided}
    undecided = {entry_id for entry_id, entry in named.items() if not entry.decided}
    assert {entry_id for ids in store._undecided.values() for entry_id in ids} == undecided


def _check_retained_index(index: RetainedIndex, publications: Mapping[EntryId, Mapping[str, object]]) -> None:
    """Assert that the index holds exactly these publications."""
    fresh = RetainedIndex()
    fresh._attributes = {name: AttributeIndex(name) for name in index._attributes}
    for entry_id, attributes in publications.items():
        fresh.add(entry_id, attributes)
    assert (index._count, index._depths) == (fresh._count, fresh._depths)
    pairs = list(zip(index._levels, fresh._levels, strict=True))
    pairs += [
        (one.postings, fresh._attributes[one.name].postings) for one in index._attributes.values() if one.is_complete
    ]
    for own, right in pairs:
        assert {term: own.of(term) for term in own} == {term: right.of(term) for term in right}
