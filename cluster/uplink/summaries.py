"""Summarises the readings that only placed reports want, after the privacy rules and in the outbox's transaction.

A report is a rule that aggregates readings per key and period. The destination *places* it here to save traffic.
A reading is sent or summarised, never both, because a reading that is sent reaches every report that it matches. A
summary is *open* while it takes readings. It is then numbered like a reading, and so arrives exactly once. It closes:

* at the end of its period, before the uplink reports progress beyond that, or after `RunningReport.hold_us`;
* at once if it is the first for its report, because the cluster waits only for gateways that it has recently heard;
* before a reading of its key is sent, if the report depends on their order;
* when the gateway stops in order, because it may stay off for longer than the report waits.

The raw readings are gone, so new privacy rules cannot be applied to a summary. It is discarded instead.
"""

from collections.abc import Iterator
from typing import Any
from zlib import crc32

import msgspec

from cluster.language import normal_matches
from cluster.rules.gateways import RECENT_US
from cluster.rules.summary import Summary
from cluster.rules.windows import NEVER
from cluster.uplink.ends import Destination
from cluster.uplink.outbox import Outbox
from cluster.uplink.reading import PrivacyRules, Reading
from cluster.uplink.reports import Contribution, PlacedReports, Slot
from cluster.uplink.status import DROPPED, SUMMARIES, SUMMARISED
from cluster.wire.reserved import SUMMARY

OPEN_MAX = 10_000
PAGES = 256
"""The open summaries are saved in this many parts, so that one reading does not rewrite them all."""
DUE_STEP_US = 10_000_000
"""Summaries become due together at this interval, because finding the due ones examines all."""
OBSOLETE, SUPERSEDED = "obsolete_summary", "superseded_summary"
"""Why a summary is discarded: it may not reach its report, or that report was restarted or removed."""


class OpenSummary(msgspec.Struct, array_like=True):
    summary: Summary
    privacy: str
    """The fingerprint of the privacy rules that its readings have passed."""
    due_us: int  # when it must be closed; 0 for at once
    newest_us: int  # the time of its newest reading
    attributes: dict[str, Any]
    """What the report uses of the newest reading."""


Page = dict[Slot, OpenSummary]  # a Slot is (the report's id, the grouping key, the end of the period)


def _page_number(slot: Slot) -> int:
    _, key, _ = slot
    return crc32(key) % PAGES


class Summaries:
    """The open summaries of an uplink.

    They change only within a transaction of the outbox. Call `begin_transaction` first and `save` last in it, and
    afterwards either `committed` or `rolled_back`.
    """

    def __init__(self, outbox: Outbox, destination: Destination) -> None:
        self._outbox, self._destination = outbox, destination
        self._placed: PlacedReports | None = None  # with `_fingerprint`, what the summaries were last checked against
        self._fingerprint = ""
        self.note = ""  # why the latest reading that a report wanted was not summarised
        self._load()

    def _load(self) -> None:
        saved = (self._outbox.store.load(f"summaries {number}") for number in range(PAGES))
        self._pages: list[Page] = [msgspec.msgpack.decode(one, type=Page) if one else {} for one in saved]
        self.count = sum(map(len, self._pages))
        self._due_us = 0 if self.count else NEVER
        """No open summary is due before this time."""
        self._unsaved_pages: set[int] = set()
        self._must_reload = False  # whether the pages have changes of a failed transaction
        self._closed_early_us: dict[str, int] = {}
        """By report, when a summary was last closed early so that the cluster keeps waiting for this gateway."""
        self._placed = None

    def begin_transaction(self, privacy: PrivacyRules | None) -> None:
        """Undo the changes of a failed transaction, and discard the summaries that must no longer leave."""
        if self._must_reload:
            self._load()
        placed = self._destination.placed
        if privacy is None or not self._destination.knows_interest:
            return
        if (placed, privacy.fingerprint) != (self._placed, self._fingerprint):
            self._placed, self._fingerprint, self._closed_early_us, self.note = placed, privacy.fingerprint, {}, ""
            for slot, summary in list(self._all()):
                report_id, _, _ = slot
                if cause := self.why_discarded((report_id, summary.privacy), privacy):
                    self._close(slot, time_us=0)
                    self.count_discarded(cause)

    def save(self) -> None:
        for number in self._unsaved_pages:
            self._outbox.store.save(f"summaries {number}", msgspec.msgpack.encode(self._pages[number]))

    def committed(self) -> None:
        self._unsaved_pages.clear()

    def rolled_back(self) -> None:
        """Leave it to the next transaction to undo the changes, because the disk may be unreadable now."""
        self._must_reload = bool(self._unsaved_pages)

    def are_numbered(self, until_us: int) -> bool:
        """Return whether all summaries that are due by this time have their numbers on disk."""
        return not self._must_reload and (not self.count or self._due_us > until_us)

    def why_discarded(self, basis: tuple[str, str], privacy: PrivacyRules) -> str:
        """Return OBSOLETE or SUPERSEDED, or "" if a summary with this `Reading.summary_of` may still leave."""
        report_id, fingerprint = basis
        if report_id not in self._destination.placed.ids:
            # The destination adds a note if it withholds the reports because of the gateway's role.
            return OBSOLETE if self._destination.interest_note else SUPERSEDED
        return "" if fingerprint == privacy.fingerprint else OBSOLETE

    def count_discarded(self, cause: str) -> None:
        if cause == SUPERSEDED:  # no loss, because the cluster has discarded the rest of that period too
            self._outbox.count(DROPPED + SUPERSEDED)
        else:
            text = "summaries were discarded, because the privacy rules or the gateway's role have changed"
            self._outbox.count_loss(DROPPED + OBSOLETE, text)

    def try_add(self, reading: Reading, now_us: int) -> bool:
        """Add a wanted reading in its outgoing form to the summaries. Return False if it must be sent instead."""
        contributions = self._contributions(reading, now_us)
        if not contributions:
            return False
        self.note = self._why_not_summarised(reading, contributions)
        if self.note:
            return False
        for one in filter(None, contributions):
            self._add(one)
        self._outbox.count(SUMMARISED)
        return True

    def _why_not_summarised(self, reading: Reading, contributions: list[Contribution | None]) -> str:
        usable, destination = [one for one in contributions if one is not None and one.fits], self._destination
        if normal_matches(destination.plain_interest or (), reading.attributes):
            return (
                "upstream stores every reading, or a subscriber, a sink or another condition there wants the readings"
            )
        if normal_matches(destination.placed.unsummarised, reading.attributes):
            return destination.placed.problem
        if reading.key or reading.valid_for_ms:
            return "retained readings are not summarised"
        if len(usable) < len(contributions):
            return "a reading lacks a usable key, value or time, is too large, or is not permitted"
        if self.count + sum(self._find(one.slot) is None for one in usable) > OPEN_MAX:
            return f"{OPEN_MAX:,} summaries are open, which is the limit"
        return ""

    def _contributions(self, reading: Reading, now_us: int) -> list[Contribution | None]:
        reports = self._destination.placed.running if reading.summary_of is None else ()
        attributes = reading.attributes
        return [one.contribution(attributes, now_us) for one in reports if normal_matches(one.form, attributes)]

    def _add(self, contribution: Contribution) -> None:
        report, slot, at_us, values, attributes = contribution
        page = self._page_to_change(slot)
        if (current := page.get(slot)) is None:
            summary = Summary(report.id, 0, report.rule.new_pane())
            _, _, period_end_us = slot
            due_us = min(at_us - at_us % DUE_STEP_US + report.hold_us, period_end_us)
            current = page[slot] = OpenSummary(summary, self._fingerprint, due_us, at_us, attributes)
            self.count += 1
        if at_us - self._closed_early_us.get(report.id, 0) > RECENT_US // 2:  # well before the cluster stops waiting
            self._closed_early_us[report.id], current.due_us = at_us, 0
        self._due_us = min(self._due_us, current.due_us)
        if at_us >= current.newest_us:
            current.newest_us, current.attributes = at_us, attributes
        current.summary.readings += 1
        report.rule.add_inputs(current.summary.pane, values, at_us)

    def close_due(self, until_us: int, most: int) -> list[Reading]:
        """Close up to `most` of the summaries that are due, oldest first. The caller must number them."""
        if self._due_us > until_us:
            return []
        due = sorted((one.due_us, slot) for slot, one in self._all() if one.due_us <= until_us)
        closed = [self._close(slot, until_us) for _, slot in due[:most]]
        self._due_us = min((one.due_us for _, one in self._all()), default=NEVER)
        return closed

    def close_any(self, time_us: int, most: int) -> list[Reading]:
        """Close up to `most` summaries, whether or not they are due, oldest first. The caller must number them."""
        return [self._close(slot, time_us) for _, slot in sorted((one.due_us, at) for at, one in self._all())[:most]]

    def close_before(self, reading: Reading, now_us: int, most: int) -> list[Reading]:
        """Close up to `most` of the summaries that must precede a reading. The caller must number them."""
        contributions = self._contributions(reading, now_us) if self.count else ()
        slots = [one.slot for one in contributions if one and one.report.needs_order and self._find(one.slot)]
        return [self._close(slot, reading.time_us) for slot in slots[:most]]

    def _close(self, slot: Slot, time_us: int) -> Reading:
        one = self._page_to_change(slot).pop(slot)
        self.count -= 1
        self._outbox.count(SUMMARIES)
        one.summary.shift(-one.newest_us)
        basis = one.summary.report, one.privacy
        return Reading(one.attributes | {SUMMARY: one.summary.text}, time_us=time_us, summary_of=basis)

    def _all(self) -> Iterator[tuple[Slot, OpenSummary]]:
        return (item for page in self._pages for item in page.items())

    def _find(self, slot: Slot) -> OpenSummary | None:
        return self._pages[_page_number(slot)].get(slot)

    def _page_to_change(self, slot: Slot) -> Page:
        self._unsaved_pages.add(number := _page_number(slot))
        return self._pages[number]
