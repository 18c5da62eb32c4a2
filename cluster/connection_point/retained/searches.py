"""Searches all connection points for the retained messages that match new subscriptions, one page at a time.

Searches share a scan budget in each round, so that a large one does not delay live traffic. The budget is counted in
*looks*: one look tests a small filter on one retained message, and takes about 5 µs.

The channel to another connection point copies what it is given. A page with a large message therefore waits here until
the channel can take it, because a whole fleet may be asking for the same file.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

import msgspec

from cluster.conditions.asking import leaves_filter
from cluster.connection_point.retained.in_flight import InFlight
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.peers import RetainedPeers
from cluster.connection_point.retained.replacing import Replacing
from cluster.connection_point.retained.search import RetainedSearch
from cluster.connection_point.retained.store import EntryId, RetainedStore
from cluster.errors import CodecError
from cluster.language import decode_normal
from cluster.language.computations import TERM_BYTES
from cluster.language.inputs import extra_work
from cluster.language.normal import NormalForm
from cluster.messages import FindRetained, FoundRetained, RetainedPublication
from cluster.messages.retained import RetainedSearches
from cluster.wire.pieces import LARGE_BYTES, once_if_large

LOOKS = 200  # the budget of one round
DIRECT_LOOKS = 8
"""A local search that scans at most this many retained messages is answered at once instead of being queued."""
LOOKS_OPERATIONS = 8
"""A filter's search cost grows by 1 for every this many operations of its expressions."""
LOOKS_BYTES = 500
"""A filter's search cost grows by 1 for every this many bytes, so that large filters scan less per step."""
INDEXED_PER_LOOK = 4
"""Adding this many publications to a new attribute index costs about as much as testing one against a filter."""
PAGE_MESSAGES = 256  # the most retained messages in one page of results
PAGE_BYTES = 32 << 10
"""The payload size at which a page of results is full."""
PAGE_LOOKS = 20_000
"""The number of retained messages scanned after which a page of results is sent even if it is not full."""
type Asker = tuple[int, int]
"""(session number, subscription number)."""

_first_copy: Callable[[bytes], bytes] = once_if_large(lambda payload: payload)


class Searches:
    """Requests pages for this connection point's subscriptions, and produces the pages that its peers request."""

    def __init__(self, peers: RetainedPeers, store: RetainedStore, replacing: Replacing, in_flight: InFlight) -> None:
        self._peers = peers
        self._store = store
        self._replacing = replacing
        self._in_flight = in_flight
        self.now_ms = 0
        self.severities: dict[str, str] = {}  # of the named conditions, by publisher
        self.rename_imitations: Callable[[bytes, str, NormalForm], bytes] = lambda publication, *_: publication
        """`Imitations.stored`, for the readings that imitate a condition which was defined after they were retained."""
        self.is_congested: Callable[[int], bool] = lambda slot: False
        """`PeerChannel.is_congested`."""
        self._queries: dict[int, tuple[Asker, Initial, int]] = {}  # by request id; the int is the peer's slot
        self._asking: dict[Asker, Initial] = {}  # the local subscriptions whose search has started
        self._running: dict[tuple[int, int], RetainedSearch] = {}  # by (requester's slot, request id)
        self._blocked: dict[tuple[int, int], RetainedSearch] = {}  # those that wait for a publication's version
        self._unsent: dict[int, list[FindRetained | FoundRetained]] = {}  # by slot; `step` sends each as one message
        self._large_pages: dict[int, deque[FoundRetained]] = {}  # by slot; never empty
        self._has_yielded: set[int] = set()  # the slots whose channel has been left to others since its last large page
        self._direct_looks = LOOKS  # what `ask_more` may still scan in this round
        self._decisions = 0  # `store.decisions` when the blocked searches were last retried
        self._floors: dict[int, int] = {}  # by slot, the version below which all replacements are complete
        self.found: set[Asker] = set()
        """The subscriptions whose search for retained messages has results or needs a page. Readers clear it."""

    def __len__(self) -> int:
        return len(self._queries) + len(self._running) + len(self._blocked)

    def drop(self) -> None:
        """Drop the running searches and the unsent messages, because a recovery starts."""
        self._running.clear()
        self._blocked.clear()
        self._unsent.clear()
        self._large_pages.clear()
        self._in_flight.clear()

    def restart(self) -> None:
        """Request all pending pages again."""
        self._queries.clear()
        for asker, initial in self._asking.items():
            initial.ask(self._peers.slots, self._floors)
            self.found.add(asker)

    def received(self, sender: int, content: FindRetained | FoundRetained | RetainedSearches) -> None:
        match content:
            case FindRetained():  # patterns with arguments are slow
                self._running[sender, content.query] = _search(
                    sender, content.normal_form, content.after, content.wait_after
                )
            case FoundRetained():
                if _is_large(content):  # the subscriptions share it from here on
                    page = [
                        msgspec.structs.replace(one, payload=_first_copy(one.payload)) for one in content.publications
                    ]
                    content = msgspec.structs.replace(content, publications=page)
                self._on_page(content)
            case RetainedSearches(messages):
                for message in messages:
                    self.received(sender, message)

    @property
    def finds_nothing(self) -> bool:
        """Whether the cluster is known to have no retained message, so that a search would end without a result."""
        return len(self._peers.slots) == 1 and not self._peers.is_silent and not self._store

    def ask(self, session: int, initial: Initial) -> None:
        """Start the search for a new subscription's retained messages. The matchers must have the subscription."""
        initial.ask(self._peers.slots, self._floors)
        self._asking[session, initial.number] = initial
        self.found.add((session, initial.number))

    def ask_more(self, session: int, initial: Initial) -> bool:
        """Request the next page from each connection point whose previous page has been consumed.

        Return whether this connection point's own page is ready, which it is if the round's scan budget allowed.
        """
        is_ready = False
        for slot, part in () if self._peers.is_silent else initial.pages_to_request():
            search, wait_after = None, initial.wait_after(part)
            if slot == self._peers.slot:  # try to answer at once, and otherwise leave the rest to `step`
                search = _search(slot, initial.normal_form, part.after, wait_after)
                if self._direct_looks > 0:
                    self._direct_looks -= search.step(self._store, self.now_ms, max(DIRECT_LOOKS // search.cost, 1))
                if search.ended and not any(map(self._in_flight.includes, search.awaited)):
                    initial.add_page(slot, self._page_of(search), search.after, ended=True)
                    self._raise_floor(slot, self._replacing.floor)
                    is_ready = True
                    continue
            part.query = self._peers.new_number()
            self._queries[part.query] = ((session, initial.number), initial, slot)
            if search is None:
                request = FindRetained(part.query, part.after, initial.normal_form, wait_after)
                self._unsent.setdefault(slot, []).append(request)
            else:
                self._running[slot, part.query] = search
        return is_ready

    def forget(self, session: int, initial: Initial) -> None:
        """Stop the search for a subscription that has received all results or has been closed."""
        self._asking.pop((session, initial.number), None)
        self.found.discard((session, initial.number))
        for query in initial.queries():
            self._queries.pop(query, None)

    def _on_page(self, answer: FoundRetained) -> None:
        asked = self._queries.pop(answer.query, None)
        if asked is not None:
            asker, initial, slot = asked
            initial.parts[slot].waited_ms += answer.waited_ms
            initial.add_page(slot, answer.publications, answer.upto, ended=answer.ended)
            self._raise_floor(slot, answer.floor)
            self.found.add(asker)

    def _raise_floor(self, slot: int, floor: int) -> None:
        if floor > self._floors.get(slot, 0):
            self._floors[slot] = floor

    @property
    def busy(self) -> bool:
        """Whether `step` has a search to advance, a request or a page to send, or an index to build."""
        if self._large_pages and not all(map(self.is_congested, self._large_pages)):
            return True
        return bool(self._running or self._unsent or self._store.index.building)

    def step(self) -> None:
        """Advance the searches for retained messages round-robin within a scan budget, and send finished pages."""
        if self._decisions != self._store.decisions:  # some publication has got its version, or was dropped
            self._decisions = self._store.decisions
            self._running |= self._blocked
            self._blocked = {}
        if self._store.index.building is not None:
            self._store.build_index(LOOKS * INDEXED_PER_LOOK)
        looks_left = self._direct_looks = LOOKS
        while self._running and looks_left > 0:
            key = next(iter(self._running))
            search = self._running.pop(key)
            fair_share = looks_left // (search.cost * (1 + len(self._running)))
            looks_left -= search.step(self._store, self.now_ms, max(fair_share, 1))
            if not search.full:
                (self._blocked if search.is_blocked else self._running)[key] = search  # requeue at the back
                continue
            sender, query = key
            answer = FoundRetained(query, self._page_of(search), search.after, search.ended, self._replacing.floor)
            self._in_flight.when_delivered(search.awaited, partial(self._answer, sender, answer, self.now_ms))
        while self._unsent:
            slot, messages = self._unsent.popitem()
            self._peers.send_all([slot], messages[0] if len(messages) == 1 else RetainedSearches(messages))
        if self._large_pages:
            self._send_large_pages()

    def _send_large_pages(self) -> None:
        """Send one on each channel that is free. Every other time, leave the channel to the forwarded clients."""
        for slot in [slot for slot in self._large_pages if not self.is_congested(slot)]:
            if slot not in self._has_yielded:
                self._has_yielded.add(slot)
                continue
            self._has_yielded.remove(slot)
            self._peers.send_all([slot], self._large_pages[slot].popleft())
            if not self._large_pages[slot]:
                del self._large_pages[slot]

    def _page_of(self, search: RetainedSearch) -> list[RetainedPublication]:
        page = []
        for one in search.found:
            # The requester cannot apply this test, because it may not yet know the severity of a new start.
            severity = self.severities.get(one.publisher)
            if severity is not None and leaves_filter(search.form, one.payload, severity):
                continue
            payload = self.rename_imitations(one.payload, one.publisher, search.form)
            if payload is one.payload:
                page.append(one)
            elif payload:
                page.append(msgspec.structs.replace(one, payload=payload))
        return page

    def _answer(self, requester: int, answer: FoundRetained, found_ms: int) -> None:
        answer = msgspec.structs.replace(answer, waited_ms=self.now_ms - found_ms)
        if requester == self._peers.slot:
            self._on_page(answer)
        elif _is_large(answer):
            self._large_pages.setdefault(requester, deque()).append(answer)
        else:
            self._unsent.setdefault(requester, []).append(answer)


def _is_large(page: FoundRetained) -> bool:
    return any(len(one.payload) >= LARGE_BYTES for one in page.publications)


def _search(requester: int, normal_form: bytes, after: EntryId | None, wait_after: EntryId | None) -> RetainedSearch:
    try:
        form = decode_normal(normal_form)
    except CodecError as error:
        raise AssertionError(f"connection point {requester} asks with {error}") from error
    operations = extra_work(form) if normal_form.find(TERM_BYTES) >= 0 else 0
    cost = 1 + len(normal_form) // LOOKS_BYTES + operations // LOOKS_OPERATIONS
    search = RetainedSearch(
        form, after, most=PAGE_MESSAGES, most_bytes=PAGE_BYTES, most_looked_at=PAGE_LOOKS, cost=cost
    )
    search.wait_after = wait_after
    return search
