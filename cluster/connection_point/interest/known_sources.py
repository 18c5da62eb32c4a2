"""All sources of the cluster, and what this connection point's subscriptions want of each.

A *source* is a publisher that has announced what it may publish, and a *wish* is a filter that subscriptions use. The
*answer* for a source states which of its readings are wanted: all, none, or those that pass a merged filter. Only a
source with an `AnnouncedSource.basis` gets merged filters.

A new filter is compared with the sources, and a new source with the filters: first by bounding boxes, then exactly. A
wanted source records one filter that wants it, its *witness*, and is examined again only when that filter is removed.
Tasks run one at a time, under a CPU budget. Those that can widen an answer are urgent, and the others advance once per
tick. If urgent work falls a second behind, every source is answered as wanted, and examined again later.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched

from cluster.connection_point.interest.peers import Peers
from cluster.connection_point.interest.wishes import Wish, Wishes, decoded
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.interest.announcement import Announcement
from cluster.interest.answers import WANTS_ALL, WANTS_NOTHING, with_filter
from cluster.interest.boxes import Boxes, filter_box, source_box
from cluster.interest.directory import SourceDirectory
from cluster.language import decode_normal
from cluster.language.normal import Conjunction
from cluster.messages.interest import AnnouncedSource, SourcesChanged, SourcesWanted
from cluster.users.names import owner_of

BEHIND_MS = 1000
STORM = 100
"""With more new filters than this and than there are sources, the sources are examined instead of the filters."""
MERGED_MAX = 2000
"""If more conjunctions than this overlap a source, all its readings are wanted, and no filter is merged."""
MERGED_AT_ONCE = 48
"""Merging takes quadratic time, so more conjunctions than this are merged in several steps."""
UNUSED_MS = 60_000
"""How long a connection point keeps its index of subscription filters after the last source is withdrawn."""
CHECK_US, INDEX_US, MERGE_US = 12, 30, 100
"""Estimated CPU time, in microseconds, to compare one conjunction exactly, to index it, and to merge it."""

Key = tuple[int, int]  # the slot of a source's connection point, and the source's id there
Task = Iterator[int]
"""A piece of work that yields the microseconds that each of its steps took."""


@dataclass(slots=True, eq=False)
class KnownSource:
    slot: int
    """The connection point that has the source's connection."""
    announced: AnnouncedSource
    announcement: Announcement
    row: int = 0  # its row in the index of bounding boxes
    answer: bytes | None = None  # encoded as in `cluster/interest/answers.py`; None until it is computed
    witness: Wish | None = None
    """The filter because of which all readings are wanted, if any."""

    @property
    def key(self) -> Key:
        return self.slot, self.announced.id


class KnownSources:
    """Computes the answer for each source, and keeps the `listing` for discovery up to date."""

    def __init__(self, clock: Clock, table: ClientTable, peers: Peers, listing: SourceDirectory) -> None:
        self._listing = listing
        self._clock = clock
        self._table = table
        self._peers = peers
        self.sources: dict[Key, KnownSource] = {}
        self.by_client: dict[str, dict[Key, KnownSource]] = {}
        self.counts: Counter[int] = Counter()
        """The number of sources by slot."""
        self.user_counts: Counter[tuple[int, str]] = Counter()
        """The number of sources by slot and user."""
        self.wishes: Wishes | None = None
        self._boxes: Boxes[KnownSource] = Boxes()
        self._new_wishes: OrderedDict[Wish, None] = OrderedDict()  # filters not yet compared with the sources
        self._urgent: OrderedDict[Key, None] = OrderedDict()
        """The sources whose answer is missing or may be too narrow."""
        self._maybe_too_wide: OrderedDict[Key, None] = OrderedDict()
        self._task: Task | None = None
        self._is_task_urgent = False
        self._are_merged_stale = False  # a filter has lost subscribers, so merged answers may be too wide
        self._is_overloaded = False  # all sources count as wanted until the changed subscriptions are indexed
        self._unsent: dict[int, dict[int, bytes]] = {}  # the changed answers, by slot and source id
        self._behind_ms = 0  # for how long urgent work has been pending
        self._used_ms = 0  # when there last was a source
        self.overloads = 0
        """How often all sources were answered as wanted, because the work had fallen behind."""

    @property
    def is_settled(self) -> bool:
        """Whether every answer includes all that the subscriptions want."""
        return self._is_overloaded or not self.has_urgent_work

    @property
    def has_urgent_work(self) -> bool:
        is_running = self._task is not None and self._is_task_urgent
        return bool(is_running or self._urgent or self._new_wishes or (self.wishes and self.wishes.changed))

    def received(self, slot: int, message: SourcesChanged) -> list[KnownSource]:
        """Apply the changes of a connection point's sources. Return the removed ones that may still be silent."""
        removed = [(self._remove((slot, id)), is_silent) for id, is_silent in message.withdrawn.items()]
        for announced in message.announced:
            self._add(slot, announced)
        return [source for source, is_silent in removed if source is not None and is_silent]

    def left(self, slot: int) -> list[KnownSource]:
        """Remove and return the sources of a connection point that has been restarted or removed."""
        self._unsent.pop(slot, None)
        return [source for key in list(self.sources) if key[0] == slot and (source := self._remove(key))]

    def _add(self, slot: int, announced: AnnouncedSource) -> None:
        key = slot, announced.id
        announcement = Announcement(decode_normal(announced.form), announced.optional, is_open=announced.is_open)
        self._listing.put(key, announced.client_id, announced.number, announcement.form, announced.card)
        if key in self.sources:
            self.sources[key].announced = announced
            return
        source = self.sources[key] = KnownSource(slot, announced, announcement)
        source.row = self._boxes.add(source_box(announcement), source)
        self.counts[slot] += 1
        self.user_counts[slot, owner_of(announced.client_id)] += 1
        self.by_client.setdefault(announced.client_id, {})[key] = source
        if self._is_overloaded:
            self._want_all_until_examined(source)
        else:
            self._urgent[key] = None

    def _remove(self, key: Key) -> KnownSource | None:
        source = self.sources.pop(key, None)
        if source is not None:
            self.counts[source.slot] -= 1
            decrement(self.user_counts, (source.slot, owner_of(source.announced.client_id)))
            self._listing.remove(key)
            self._boxes.remove(source.row)
            self._set_witness(source, None)
            self._urgent.pop(key, None)
            self._maybe_too_wide.pop(key, None)
            del self.by_client[source.announced.client_id][key]
            if not self.by_client[source.announced.client_id]:
                del self.by_client[source.announced.client_id]
        return source

    # Scheduling ---------------------------------------------------------------------------------------------------

    def tick(self, elapsed_ms: int, *, is_new_second: bool) -> None:
        now_ms = self._clock.now_ms
        if self.sources:
            self._used_ms = now_ms
        elif now_ms - self._used_ms > UNUSED_MS:
            self.wishes = self._task = None
            self._new_wishes.clear()
        # A stall of the whole process does not count in full, because the work may be done in the next round.
        self._behind_ms += 0 if self.is_settled or self.wishes is None else min(elapsed_ms, BEHIND_MS // 4 + 1)
        if self._behind_ms > BEHIND_MS:
            self.overloads += 1
            self._is_overloaded, self._task = True, None
            self._new_wishes.clear()
            self._urgent.clear()
            for source in self.sources.values():
                self._want_all_until_examined(source)
        if self._are_merged_stale and is_new_second:
            self._are_merged_stale = False
            merged = [key for key, source in self.sources.items() if source.announced.basis and source.answer]
            self._maybe_too_wide |= dict.fromkeys(merged)

    def deadline_ms(self) -> Deadline:
        """Each tick does a fixed amount of the remaining work, such as narrowing answers."""
        return soon_if(self._task is not None or self._maybe_too_wide)

    def work(self, budget_us: int, *, only_urgent: bool) -> None:
        """Run tasks for about this long, and send the answers that have changed."""
        if self.wishes is None and self.sources:
            self.wishes = Wishes(self._table)
        while budget_us > 0 and self.wishes is not None and (self.has_urgent_work or not only_urgent):
            self._task = self._task or self._next_task(self.wishes)
            if self._task is None:
                break
            cost_us = next(self._task, None)
            if cost_us is None:
                self._task = None
            budget_us -= cost_us or 1
        if self.is_settled:
            self._behind_ms = 0
        for slot, answers in self._unsent.items():
            self._peers.send(slot, SourcesWanted(answers))
        self._unsent = {}

    def _next_task(self, wishes: Wishes) -> Task | None:
        self._is_task_urgent = True
        if wishes.changed:
            return self._index(wishes)
        if len(self._new_wishes) > max(STORM, len(self.sources)):
            self._new_wishes.clear()
            self._urgent |= {key: None for key, source in self.sources.items() if source.answer != WANTS_ALL}
        if self._new_wishes:
            return self._widen_answers(self._new_wishes.popitem(last=False)[0])
        self._is_overloaded = False  # the index is up to date again
        self._is_task_urgent = bool(self._urgent)
        queue = self._urgent or self._maybe_too_wide
        return self._examine(wishes, self.sources[queue.popitem(last=False)[0]]) if queue else None

    # Tasks --------------------------------------------------------------------------------------------------------

    def _index(self, wishes: Wishes) -> Task:
        wider, narrower = wishes.update_one()
        if wider is not None and not self._is_overloaded:
            self._new_wishes[wider] = None
        if narrower is not None:
            self._maybe_too_wide |= narrower.sources
            self._are_merged_stale = True
            if not narrower.clients:
                self._new_wishes.pop(narrower, None)
        yield INDEX_US * (1 + sum(len(wish.rows) for wish in (wider, narrower) if wish))

    def _widen_answers(self, wish: Wish) -> Task:
        """Widen the answers for the sources that a new filter wants."""
        wanted: dict[KnownSource, list[Conjunction]] = {}
        for conjunction in decoded(wish.form):
            rows = self._boxes.search(filter_box(conjunction))
            yield self._boxes.search_us
            for source in map(self._boxes.get, rows):
                if source is None or source.answer in (None, WANTS_ALL) or not wish.counts_for(source.announced):
                    yield 1
                    continue
                if source.announcement.overlaps(conjunction):
                    if source.announced.basis:
                        wanted.setdefault(source, []).append(conjunction)
                    else:
                        self._set_answer(source, WANTS_ALL, wish)
                yield CHECK_US
        for source, conjunctions in wanted.items():
            self._set_answer(source, with_filter(source.announced.basis, source.answer or b"", tuple(conjunctions)))
            yield MERGE_US * len(conjunctions)

    def _examine(self, wishes: Wishes, source: KnownSource) -> Task:
        """Compute the answer for one source from all filters."""
        announced, wanted = source.announced, list[Conjunction]()
        rows = wishes.boxes.search(source_box(source.announcement))
        yield wishes.boxes.search_us
        for wish, index in filter(None, map(wishes.boxes.get, rows)):
            if wish.counts_for(announced) and source.announcement.overlaps(conjunction := decoded(wish.form)[index]):
                if not announced.basis or len(wanted) >= MERGED_MAX:
                    self._set_answer(source, WANTS_ALL, wish)
                    return
                wanted.append(conjunction)
            yield CHECK_US
        answer = WANTS_NOTHING
        for chunk in batched(wanted, MERGED_AT_ONCE):
            answer = with_filter(announced.basis, answer, chunk)
            yield MERGE_US * len(chunk)
        self._set_answer(source, answer)

    def _want_all_until_examined(self, source: KnownSource) -> None:
        self._set_answer(source, WANTS_ALL)
        self._maybe_too_wide[source.key] = None

    def _set_answer(self, source: KnownSource, answer: bytes, witness: Wish | None = None) -> None:
        if self.sources.get(source.key) is source:  # else it was withdrawn during the task
            self._set_witness(source, witness)
            if answer != source.answer:
                source.answer = self._unsent.setdefault(source.slot, {})[source.announced.id] = answer

    def _set_witness(self, source: KnownSource, witness: Wish | None) -> None:
        if source.witness is not None:
            del source.witness.sources[source.key]
        source.witness = witness
        if witness is not None:
            witness.sources[source.key] = None
