"""The list of all sources at a connection point, and a client's copy of the part that it has asked for.

The client polls with a cursor, and each reply contains only the changes after that cursor. The connection point keeps
nothing per client, so a slow client needs no queue. A cursor that the connection point cannot continue, because it is
too old or comes from another process, restarts the listing. The client then compares the new list with its copy.
"""

import zlib
from bisect import bisect_right
from collections.abc import Hashable
from functools import lru_cache
from typing import Final, Literal, NamedTuple

from cluster.errors import FilterError
from cluster.interest.cards import SourceCard, could_match, is_covered
from cluster.interest.merged import EVERYTHING, TEXT_BYTES_MAX, merged_filter
from cluster.language.denormalise import tree_of_normal
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.filter import parse
from cluster.language.limits import FilterLimits
from cluster.language.normal import NormalForm
from cluster.language.normalise import Work
from cluster.language.printer import text_of
from cluster.wire.frames import ListedSource, ListSources, Refused, SourcesListed

PAGE_US: Final = 4_000
"""The estimated CPU time after which a reply ends, and the client must ask for the rest."""
PAGE_BYTES: Final = 48 << 10
REQUEST_US, TEST_US = 30, 10
"""The estimated CPU time of a request, and of comparing two conjunctions, in microseconds."""
BYTES_PER_US: Final = 10
"""Long lists and polygons make a comparison slower by about this rate."""
REMOVALS_KEPT: Final = 4_096
"""How many removed sources are remembered at least. A client that has missed more lists all sources again."""
_LIMITS: Final = FilterLimits(conjunctions=32)


class _Entry(NamedTuple):
    listed: ListedSource
    form: NormalForm
    card: SourceCard


class SourceDirectory:
    """All sources of the cluster, ordered by their latest change.

    Args:
        process: Identifies this run of this connection point in cursors.
    """

    def __init__(self, process: str) -> None:
        self._process = process
        self._entries: dict[Hashable, _Entry] = {}
        self._version = 0
        self._log: list[tuple[int, int]] = []
        """(version, source id) of the changes, in order. A source's id is the version at which it was added."""
        self._latest: dict[int, tuple[int, _Entry | None]] = {}
        """By source id, the version of the latest change, and the entry or None if it was removed."""
        self._compacted_version = 0
        """The version of the latest removal that is no longer in the log."""

    def put(self, key: Hashable, publisher: str, number: int, form: NormalForm, details: bytes = b"") -> None:
        """Add a source, or replace the one with this key."""
        former = self._entries.get(key)
        id = self._version + 1 if former is None else former.listed.id
        listed = ListedSource(id, publisher, number, encode_normal(form), details)
        if former is None or former.listed != listed:
            entry = self._entries[key] = _Entry(listed, form, SourceCard(publisher, number, form, details))
            self._record(id, entry)

    def remove(self, key: Hashable) -> None:
        """Remove a source, if it is listed."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self._record(entry.listed.id, None)

    def answer(self, request: ListSources, permitted: NormalForm) -> tuple[SourcesListed | Refused, int]:
        """Return the reply for a user who may receive `permitted`, and its estimated CPU time in microseconds."""
        merges = Work.merges
        try:
            wanted = _form_of(request.filter)
        except FilterError as error:
            return Refused(request.request, error.code, error.reason, error.position, error.limit), PAGE_US
        # Versions belong to one process, and a new permission can reveal or hide sources that have not changed. So a
        # cursor is valid only for the same process and permission, and while the log has every removal after it.
        view = f"{self._process}/{zlib.crc32(encode_normal(permitted)):x}"
        seen, removals_seen = request.versions
        restarts = request.view != view or not self._compacted_version <= removals_seen <= self._version
        if restarts:
            # The client starts with an empty copy, so it needs all sources, but none of the removals so far.
            seen, removals_seen = 0, self._version
        sources: list[ListedSource] = []
        gone: list[int] = []
        cost_us, size = 0, 0
        for index in range(bisect_right(self._log, seen, key=lambda change: change[0]), len(self._log)):
            if cost_us >= PAGE_US or size >= PAGE_BYTES:
                break
            seen, id = self._log[index]
            version, entry = self._latest[id]
            cost_us += 1
            # The source has changed again, and is handled at its later place in the log.
            if version != seen:
                continue
            if entry is not None:
                cost_us += TEST_US * len(entry.form) * (len(wanted) + len(permitted))
                cost_us += (len(request.filter) + len(entry.listed.form)) // BYTES_PER_US
                if could_match(entry.card, wanted) and (permitted == EVERYTHING or is_covered(entry.form, permitted)):
                    sources.append(entry.listed)
                    size += len(entry.listed.form) + len(entry.listed.details) + len(entry.listed.publisher)
                    continue
            # The source was removed, or this client may not list its new form. The connection point does not know
            # whether the client has the old one, so it reports the id in either case.
            if seen > removals_seen:
                gone.append(id)
        else:
            seen = self._version
        cost_us += REQUEST_US + len(request.filter) + len(permitted) + TEST_US * (Work.merges - merges)
        # The second version stays ahead of the first while a restarted listing is still reading the older changes.
        versions = seen, max(seen, removals_seen)
        return SourcesListed(request.request, view, versions, restarts, seen < self._version, sources, gone), cost_us

    def _record(self, id: int, entry: _Entry | None) -> None:
        self._version += 1
        self._latest[id] = self._version, entry
        self._log.append((self._version, id))
        if len(self._log) > 2 * (len(self._entries) + REMOVALS_KEPT):
            removals = sorted((version, id) for id, (version, entry) in self._latest.items() if entry is None)
            for version, removed in removals[:-REMOVALS_KEPT]:
                self._compacted_version = version
                del self._latest[removed]
            self._log = sorted((version, id) for id, (version, _) in self._latest.items())


@lru_cache(maxsize=256)
def _form_of(text: str) -> NormalForm:
    if len(text) > TEXT_BYTES_MAX:
        raise FilterError(f"a filter for sources has at most {TEXT_BYTES_MAX} characters", limit=TEXT_BYTES_MAX)
    return parse(text, _LIMITS).normal_form


class SourceChange(NamedTuple):
    """A change in the list of sources."""

    what: Literal["added", "changed", "removed"]
    """Whether the source has entered the list, has a new announcement or new details, or has left the list."""
    card: SourceCard
    """The source's card. For a removed source, this is its last card."""


class DirectoryCopy:
    """A client's copy of the sources that can match a filter.

    Attributes:
        cards: The sources by (publisher, number), as of the latest complete listing.
    """

    def __init__(self, form: NormalForm) -> None:
        self.cards: dict[tuple[str, int], SourceCard] = {}
        self._form = form
        self.request = ListSources(0, _small_filter(form))  # the next one to send
        self._by_id: dict[int, SourceCard] = {}
        self._has_changed = False

    def receive(self, reply: SourcesListed) -> list[SourceChange] | None:
        """Apply a reply. Return the changes since the previous complete listing, or None if more replies are needed."""
        self.request = ListSources(0, self.request.filter, reply.view, reply.versions)
        self._has_changed |= bool(reply.restarted or reply.sources or reply.gone)
        if reply.restarted:
            self._by_id.clear()
        for id in reply.gone:
            self._by_id.pop(id, None)
        for one in reply.sources:
            self._by_id.pop(one.id, None)
            card = SourceCard(one.publisher, one.number, decode_normal(one.form), one.details)
            if could_match(card, self._form):
                self._by_id[one.id] = card
        if reply.more:
            return None
        if not self._has_changed:
            return []
        self._has_changed = False
        # A client that has reconnected can be listed twice for a moment. Its latest card comes last.
        before, self.cards = self.cards, {(card.publisher, card.number): card for card in self._by_id.values()}
        changes = [SourceChange("removed", card) for key, card in before.items() if key not in self.cards]
        for key, card in self.cards.items():
            if key not in before:
                changes.append(SourceChange("added", card))
            elif before[key] is not card and before[key] != card:
                changes.append(SourceChange("changed", card))
        return changes


def _small_filter(form: NormalForm) -> str:
    """Return a filter that matches at least what `form` matches, and that the connection point can test quickly."""
    tree = tree_of_normal(merged_filter(EVERYTHING, [form]))
    text = "true" if tree is None else text_of(tree)
    try:
        _form_of(text)
    except FilterError:
        return "true"
    return text
