"""The state machine of an uplink: it moves readings from a source through the outbox to a destination.

A reading that the source has delivered reaches the destination once and in order, if the privacy rules let it leave and
it is wanted when its turn comes. Only the outbox's limits and an expiry can lose it, and both are counted.

The shell passes received bytes to the two ends, calls `turn`, and then writes the ends' output. A turn is one
transaction, and nothing that depends on it is written before it is on disk:

    1. delete the numbered readings that the destination has acknowledged
    2. store what the source has delivered, and enforce the limits
    3. if the destination's interest is current: number or summarise the next wanted readings, and discard the others

A turn commits nothing if it only deletes, or if its readings pass straight through (`reservation.py`). The next commit
takes those changes along, after DEFERRAL_US at the latest. A steady flow thus costs only the source's own syncs.
Only for a destination that would deliver duplicates is each acknowledgement saved at once.

If the disk fails, the ends keep their input and a later turn tries again. The source then blocks its publishers.

To *number* a reading is to give it its sequence number (`outbox.py`). Until then it has only a *place*, its position in
the order of arrival. Its *form* is what remains to be sent after the privacy rules and the route (`forms.py`):
`Leaves`, `Withheld`, or None if it has expired. The *running time* is the machine's total uptime over all its boots.
"""

from collections import deque
from collections.abc import Sequence
from itertools import islice

import msgspec

from cluster.language import normal_matches
from cluster.language.normal import NormalForm
from cluster.rules.windows import NEVER
from cluster.uplink.attempts import Attempts
from cluster.uplink.dating import Now
from cluster.uplink.ends import EVERYTHING, RECONNECT, Arrival, Destination, End, Source
from cluster.uplink.forms import KEYLESS, NOTICE, Route
from cluster.uplink.interest import UpstreamInterest
from cluster.uplink.originals import mark_private, readings_left
from cluster.uplink.outbox import ROW_BYTES, Outbox
from cluster.uplink.progress import ProgressReporter
from cluster.uplink.reading import Leaves, PrivacyRules, Reading, Withheld
from cluster.uplink.reservation import RESERVED, plain_arrivals, split_inherited
from cluster.uplink.retained import RetainedValues
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.status import (
    DROPPED,
    NOT_RETAINED,
    REFUSED,
    SENT,
    SUMMARIES,
    SUMMARISED,
    TAKEN,
    UNWANTED,
    WITHHELD,
    UplinkStatus,
)
from cluster.uplink.store import BIRTHS, UNREADABLE, DiskError, Entry, Numbered, OutboxStore, Waiting, decode_entry
from cluster.uplink.summaries import OBSOLETE, SUPERSEDED, Summaries
from cluster.wire.frames import UNTIL_UNPUBLISHED

BATCH, BATCH_BYTES = 1024, 1 << 20
"""The most readings that one step of a turn examines."""
LOOKAHEAD = BATCH // 4  # the fewest readings to load for numbering, because unwanted ones use no credit
RESEND_BATCH = BATCH // 8
NUMBERED_BYTES = 8 << 20  # no more readings are numbered while the unacknowledged ones have this size
DEFERRAL_US = 5_000_000
"""The longest time for which a change stays unsaved. After a crash, the readings of this time are sent again."""
DISK_RETRY_US = 2_000_000
TIDY_US = 60_000_000
RECENT = 100
EXPIRED, DAMAGED = DROPPED + "expired", "damaged"

_encode = msgspec.msgpack.Encoder().encode


class Uplink:
    """Forwards readings. It owns the two ends, and is used by one thread at a time.

    Args:
        privacy: The owner's rules. With None, as before the first valid rules file, nothing leaves.
        instance: A random number below 2**63 that no earlier process has used.
        boot_id: Text that changes whenever the machine starts.

    Raises:
        DiskError: The store cannot be read.
    """

    def __init__(
        self,
        store: OutboxStore,
        settings: OutboxSettings,
        route: Route,
        source: Source,
        destination: Destination,
        privacy: PrivacyRules | None,
        *,
        instance: int,
        boot_id: str,
        now: Now,
    ) -> None:
        self.source, self.destination = source, destination
        self.recent: deque[Reading] = deque(maxlen=RECENT)
        """The last readings sent, as they left."""
        self.damage = ""
        """The description of a damaged outbox that this one replaces, until it is recorded. The shell sets it."""
        self.sessions_lost = 0
        """How often this process has found the source's session, or its own outbox, lost."""
        self.retained = RetainedValues(store, route, source, destination)
        self._reporter = ProgressReporter(source, destination)
        self._is_delayed_by_privacy = False
        self._is_stopping = False
        self._attempts = Attempts(destination, settings.window, jitter=instance / 2**63)
        self._outbox = outbox = Outbox(store, boot_id, now)
        self._summaries = Summaries(outbox, destination)
        self._backlog_us: int | None = None
        """The time of the last summarised reading, if the turn that handled it has left others waiting."""
        self._settings, self._route, self._privacy, self._instance = settings, route, privacy, instance
        self._limit_bytes, self._age_us = settings.limit_bytes, settings.age_s * 1e6
        self._now, self._now_us = now, now.wall_us
        """The machine's clocks at the start of the turn, and the time on the clock by which the readings are dated."""
        self._interest = UpstreamInterest(outbox.state, settings.grace_s)
        self._subscribed_for: tuple[NormalForm | None, PrivacyRules | None] | None = None
        """The interest and rules from which the source's subscription was derived."""
        self._sent = 0
        """The last sequence number sent on the current connection."""
        self._blank_outcomes: dict[int, str] = {}
        """The outcomes of numbered readings that may no longer leave, by sequence number."""
        self._break_reasons: dict[int, str] = {}
        """The reasons why numbered readings count as refused without an answer, by sequence number."""
        # The keys whose withdrawal has been sent on this connection, until it is settled.
        self._withdrawing: set[str] = set()
        self._was_connected = False  # whether a turn has been committed on the current connection
        self._swept_place = 0
        """The place up to which a full outbox has no unwanted readings."""
        self._oldest_us: int | None = None  # the running time at which the oldest waiting reading was queued
        self._progress_us = now.uptime_us
        """The uptime at which a reading last left the outbox, or at which none was due."""
        self._disk_error = self._blocked = ""  # problems for the status
        self._store_at_us = self._write_at_us = self._tidy_at_us = 0
        """The uptimes before which a turn does not store readings, use the disk at all, or tidy it."""
        self._save_at_us: int | None = None
        """The uptime at which the outbox's deferred changes must be saved, or None if there are none."""
        self._was_last_sent = False  # whether the last reading that has waited was sent, not discarded or summarised
        source.mark = outbox.state.mark
        source.restore(store.load(BIRTHS))
        if not (outbox.numbered or outbox.state.reserved):
            outbox.use_instance(instance)
        destination.instance, destination.acknowledged = outbox.state.instance, outbox.state.acknowledged

    def set_privacy(self, privacy: PrivacyRules | None) -> None:
        """Replace the rules, also for the readings that wait and for those that are sent again."""
        self._privacy, self._swept_place = privacy, 0

    def stop(self) -> None:
        """From the next turn on, defer nothing and send the open summaries. Further readings stay in the outbox."""
        self._is_stopping = True

    def disconnected(self, end: End) -> None:
        has_failed = end.is_open and end.closing != RECONNECT  # a move to another connection point is no outage
        if end is self.destination:
            self._record_break()
        end.disconnected()
        if end is self.destination:
            if has_failed:
                self._interest.begin_outage()
            self._sent, self._was_connected = 0, False
            self._withdrawing.clear()

    def _record_break(self) -> None:
        """Set the item in flight aside if it has broken the connection too often."""
        destination = self.destination
        answered = destination.acknowledged - self._outbox.state.acknowledged if destination.is_open else 0
        self._attempts.accepted(max(answered - len(destination.refused), 0))
        if self._attempts.ended(self._in_flight, self._now.uptime_us):
            reason = f"the connection broke each time that it was sent ({destination.closing or destination.trouble})"
            if self._sent > destination.acknowledged:
                self._break_reasons[self._sent] = reason
            else:
                destination.withdrawn |= dict.fromkeys(self._withdrawing - destination.withdrawn.keys(), reason)

    def turn(self, now: Now) -> bool:
        """Act on everything that the ends have received. Return whether another turn could do more at once."""
        self._now = now
        self._update_clocks_and_interest()
        self._reporter.observe(now.wall_us if self._route.corrects_clock else self._now_us, now.uptime_us)
        self._is_delayed_by_privacy = False
        prepared: list[Reading] = []  # the outgoing forms of the readings that this turn numbers
        has_more = False
        if now.uptime_us >= self._write_at_us:
            may_store = now.uptime_us >= self._store_at_us
            self._make_deferred_changes(prepared)
            try:
                has_more = self._run_transaction(prepared, may_store=may_store)
            except DiskError as error:
                self._summaries.rolled_back()
                # Deleting may still work where adding has failed, and it frees space.
                self._disk_error, self._store_at_us = str(error), now.uptime_us + DISK_RETRY_US
                self._write_at_us = 0 if may_store else self._store_at_us
                prepared, has_more = [], may_store
        if not (self._outbox.state.waiting or self._outbox.numbered or self.source.arrivals):
            self._progress_us = now.uptime_us
        self._send(prepared)
        if self._privacy is not None:
            # The report must not depend on the readings that the rules hold back, or it would reveal their times.
            state, until_us = self._outbox.state, self._now_us - self._privacy.hold_us
            is_drained = (self._is_delayed_by_privacy or not state.waiting) and self._summaries.are_numbered(until_us)
            self._reporter.report(state, until_us, now.uptime_us, is_drained=is_drained)
        self._update_subscription()
        if self.source.is_current:
            self.destination.confirm_interest()
        return has_more

    def refused(self) -> list[tuple[Reading, str]]:
        """Return the raw readings that the destination has refused, with its reasons. Raises DiskError."""
        return [(self._dated(decode_entry(entry)), reason) for entry, reason in self._outbox.store.refused()]

    def retry_refused(self) -> int:
        """Put the refused readings at the end of the outbox, and return their number. Raises DiskError."""
        outbox = self._outbox
        with outbox.transaction():
            entries = [decode_entry(entry) for entry, _ in outbox.store.refused()]
            for entry in entries:
                # It is older than whatever has been retained under its key since.
                entry.queued_us, entry.reading.key, entry.reading.valid_for_ms = outbox.running_us, "", 0
            outbox.add(entries)
            outbox.store.clear_refused()
            outbox.count(REFUSED, -len(entries))
        return len(entries)

    # The transaction ----------------------------------------------------------------------------------------------

    def _update_clocks_and_interest(self) -> None:
        dating, destination = self._outbox.dating, self.destination
        before_us = dating.times.running_us
        dating.observe(self._now)
        if destination.is_open:
            dating.times.contact_us = dating.times.running_us
            dating.learn(destination.clock_offset_us, destination.clock_error_us)
        else:
            destination.cut_s = (dating.times.running_us - dating.times.contact_us) / 1e6
        if self._route.corrects_clock:
            self._now_us = dating.now_us
        else:
            offset_us = self.source.clock_offset_us
            self._now_us = self._now.wall_us if offset_us is None else self._now.uptime_us + offset_us
        if self._interest.observe(destination, dating.times.running_us - before_us):
            self._swept_place, self._subscribed_for = 0, None

    def _make_deferred_changes(self, prepared: list[Reading]) -> None:
        """Settle and number what needs no commit, and add the outgoing forms of those readings to `prepared`."""
        outbox, destination = self._outbox, self.destination
        # A withdrawal is sent once the readings before it are settled, and a restart must not send them after it.
        if not (destination.refused or destination.not_retained or outbox.state.withdrawals):
            self._settle()
        arrivals = self.source.arrivals
        # After a failed commit, it is unknown which reservation is on disk.
        if arrivals and self._is_direct and not self._disk_error and len(arrivals) <= self._numbering_space():
            self._pass_arrivals(prepared)
        if self._save_at_us is None and outbox.has_deferred:
            self._save_at_us = self._now.uptime_us + DEFERRAL_US

    @property
    def _is_direct(self) -> bool:
        """Whether a new reading would have its turn at once, and would be sent or discarded, but not summarised."""
        may_summarise = self._summaries.count or self.destination.placed.running
        return not (self._outbox.state.waiting or may_summarise or self._is_stopping)

    def _pass_arrivals(self, prepared: list[Reading]) -> None:
        """Send all of the source's arrivals under their reserved numbers, or discard them all, if that is possible."""
        outbox, source, state = self._outbox, self.source, self._outbox.state
        entries = list(map(_encode, self._entries(plain_arrivals(state, source, self._route))))
        wanted: list[Reading] = []
        outcomes: list[str] = []  # of those to discard
        for entry in entries:
            form = self._form(entry, is_replaced=False)
            if self._must_wait(form):
                return
            if isinstance(form, Leaves) and self._is_wanted(form.reading):
                wanted.append(form.reading)
            else:
                outcomes.append(UNWANTED if isinstance(form, Leaves) else _outcome(form))
        if wanted and not outcomes and len(wanted) <= state.reserved:
            prepared += wanted
            outbox.number_entries(entries)
            state.reserved -= len(entries)
        elif outcomes and not wanted and not state.reserved:
            for outcome in outcomes:
                self._count_discarded(outcome)
        else:
            return
        outbox.count(TAKEN, len(entries))
        state.mark, source.has_carried = source.mark, True
        source.arrivals.clear()

    def _renew_reservation(self) -> None:
        """Reserve the next numbers with a commit that is made anyway, unless the next readings cannot use them."""
        outbox, state = self._outbox, self._outbox.state
        if state.instance != self._instance:  # an inherited reservation only runs out
            return
        if not (self._is_direct and self._was_last_sent) or self.source.sent_before is None:
            state.reserved = 0
        elif outbox.must_save:
            state.reserved = RESERVED

    def _run_transaction(self, prepared: list[Reading], *, may_store: bool) -> bool:
        outbox, destination = self._outbox, self.destination
        is_overdue = self._save_at_us is not None and self._now.uptime_us >= self._save_at_us
        is_awaited = bool(self.source.arrivals) or self.source.needs_stored
        with outbox.transaction(saves_deferred=is_overdue or is_awaited or self._is_stopping):
            self._interest.save(outbox.state)
            self._summaries.begin_transaction(self._privacy)
            self.retained.detect_loss(outbox.numbered, outbox.running_us)
            self._apply_answers()
            if destination.is_open and not self._was_connected:
                outbox.state.backlog_upto = outbox.state.last_place
            has_stored = may_store and self._store_arrivals()
            if outbox.state.instance != self._instance and not (outbox.numbered or outbox.state.reserved):
                outbox.use_instance(self._instance)
            has_more = self._drop_old()
            has_more |= self._number_next(prepared)
            has_more |= self._drop_excess()
            self._summaries.save()
            self._renew_reservation()
            if self._now.uptime_us >= self._tidy_at_us:
                self._tidy_at_us = self._now.uptime_us + TIDY_US
                outbox.store.tidy(outbox.running_us)
        self._clear_committed_input(has_stored=has_stored)
        if may_store:
            self._disk_error = ""
        return has_more

    def _clear_committed_input(self, *, has_stored: bool) -> None:
        """Remove from the ends what the transaction has recorded. After a failed one, it stays for the next turn."""
        outbox, source, destination = self._outbox, self.source, self.destination
        self._was_connected = destination.is_open
        self.retained.committed()
        self._summaries.committed()
        if not outbox.has_deferred:
            self._save_at_us = None
        if has_stored and outbox.is_mark_saved:
            source.has_carried |= bool(source.arrivals)
            source.stored()
        self.sessions_lost += source.sessions_lost + bool(self.damage)
        source.lost = source.sessions_lost = 0
        self.damage = ""
        self._withdrawing -= destination.withdrawn.keys()
        for answers in (destination.refused, destination.not_retained, destination.withdrawn):
            answers.clear()
        for by_sequence in (self._blank_outcomes, self._break_reasons):
            for sequence in [sequence for sequence in by_sequence if sequence <= destination.acknowledged]:
                del by_sequence[sequence]
        if destination.instance != outbox.state.instance:
            destination.instance, destination.acknowledged = outbox.state.instance, 0
            destination.closing = RECONNECT  # a new instance needs a new login

    def _settle(self) -> list[Numbered]:
        """Remove the readings that the destination has answered, and return those that it has refused."""
        outbox, destination = self._outbox, self.destination
        settled = outbox.settle(destination.acknowledged)
        failed = [one for one in settled if one.sequence in destination.refused] if destination.refused else []
        outbox.count(SENT, len(settled) - len(failed))
        if settled:
            self._progress_us, destination.has_carried = self._now.uptime_us, True
            if not destination.discards_duplicates:  # its subscribers would get what a restart sends again
                self._save_at_us = self._now.uptime_us
        if self._was_connected:  # otherwise `_record_break` has counted them, for the connection that has ended
            self._attempts.accepted(len(settled) - len(failed))
        return failed

    def _apply_answers(self) -> None:
        outbox, source, destination = self._outbox, self.source, self.destination
        if self._was_connected:
            self._attempts.accepted(sum(not reason for reason in destination.withdrawn.values()))
        for one in self._settle():
            if one.sequence in self._blank_outcomes:
                self._count_discarded(self._blank_outcomes[one.sequence])
                continue
            reason = self._break_reasons.get(one.sequence) or destination.refused[one.sequence]
            outbox.count_loss(REFUSED, f"a reading was refused, and is kept for a retry: {reason}")
            evicted = outbox.store.add_refused(one.entry, reason)
            outbox.count(REFUSED, -evicted)
            outbox.count(DROPPED + REFUSED, evicted)
        for reason in destination.not_retained.values():
            outbox.count_loss(NOT_RETAINED, f"a reading was delivered, but {reason}")
        for key, reason in destination.withdrawn.items():
            outbox.state.withdrawals.pop(key, None)
            outbox.count_loss(NOT_RETAINED, f"the retained reading {key!r} was not withdrawn: {reason}", bool(reason))
        cause = "the queue of the durable session overflowed, or an MQTT message was too large"
        outbox.count_loss(DROPPED + "source", cause, source.lost)
        if source.sessions_lost:
            outbox.state.last_loss = (outbox.running_us, "the durable session had ended; its readings are missing")
        if self.damage:
            outbox.state.last_loss = (outbox.running_us, self.damage)

    def _store_arrivals(self) -> bool:
        """Store the source's readings, and return False if there is no space for them."""
        outbox, source = self._outbox, self.source
        self._blocked = ""
        if source.arrivals and self._settings.full == "block" and outbox.state.waiting_bytes >= self._limit_bytes:
            self._blocked = "the outbox is full (outbox.bytes), so publishers wait"
        elif source.arrivals and outbox.store.lacks_space():
            self._blocked = "the disk is nearly full, so publishers wait"
        if self._blocked:
            return False
        inherited: list[Reading] = []
        arrivals: Sequence[Arrival] = source.arrivals
        if outbox.state.reserved and outbox.state.instance != self._instance:
            inherited, arrivals = split_inherited(outbox.state, source, self._route)
            outbox.number_entries(list(map(_encode, self._entries(inherited))))
        # This leaves out the retained values that were already forwarded.
        selected = list(self.retained.record_arrivals(arrivals, outbox.running_us))
        if self._privacy is not None:
            mark_private(selected, self._privacy)
        outbox.add(self._entries(selected))
        outbox.count(TAKEN, sum(not one.is_notice for one in (*inherited, *selected)))
        outbox.state.mark = source.mark
        if (births := source.unsaved_births()) is not None:
            outbox.store.save(BIRTHS, births)
        return True

    def _entries(self, readings: Sequence[Reading]) -> list[Entry]:
        locate, running_us, corrects = self._outbox.dating.locate, self._outbox.running_us, self._route.corrects_clock
        return [Entry(one, *(locate(one.time_us) if corrects else (0, 0)), running_us) for one in readings]

    def _drop_old(self) -> bool:
        """Drop the readings that have reached the age limit. Return whether more may have."""
        outbox = self._outbox
        rows = outbox.store.waiting(0, count=1, limit_bytes=1) if outbox.state.waiting else []
        self._oldest_us = decode_entry(rows[0].entry).queued_us if rows else None
        limit_us = outbox.running_us - self._age_us
        if self._oldest_us is None or self._oldest_us >= limit_us:
            return False
        rows = outbox.store.waiting(0, BATCH, BATCH_BYTES)
        old = [row for row in rows if decode_entry(row.entry).queued_us < limit_us]
        outbox.delete(old)
        outbox.count_loss(DROPPED + "age", "readings were dropped at the age limit (outbox.age)", len(old))
        return True

    def _drop_excess(self) -> bool:
        """Bring the outbox towards its size limit, unwanted readings first. Return whether it is still above."""
        outbox = self._outbox
        excess = outbox.state.waiting_bytes - self._limit_bytes
        if excess <= 0 or self._settings.full == "block":
            return False
        # First sweep the outbox for readings that would not be sent anyway. Once none are left, drop the oldest.
        rows = [] if self._privacy is None else outbox.store.waiting(self._swept_place, BATCH, BATCH_BYTES)
        is_sweeping, dropped = bool(rows), []
        for row in rows or outbox.store.waiting(0, BATCH, excess):
            if excess <= 0:
                break
            if not is_sweeping:
                outbox.count_loss(DROPPED + "full", "readings were dropped from the full outbox (outbox.bytes)")
            elif not self._sweep(row):
                continue
            dropped.append(row)
            excess -= len(row.entry) + ROW_BYTES
        outbox.delete(dropped)
        return excess > 0 and bool(rows or dropped)

    def _sweep(self, row: Waiting) -> bool:
        """Return whether a reading is neither wanted nor the latest under its key. If so, count it as dropped."""
        self._swept_place = max(self._swept_place, row.place)
        form = self._form(row.entry, is_replaced=row.key is None)
        if row.key is not None or (isinstance(form, Leaves) and self._is_wanted(form.reading)):
            return False
        if isinstance(form, Withheld):
            self._count_discarded(_outcome(form))
        else:
            cause = "readings that nobody wanted were dropped from the full outbox (outbox.bytes)"
            self._outbox.count_loss(DROPPED + "full_unwanted", cause)
        return True

    def _numbering_space(self) -> int:
        """Return how many readings may be numbered now."""
        outbox, destination = self._outbox, self.destination
        state = outbox.state
        is_current = destination.knows_interest and destination.instance == state.instance == self._instance
        has_unsent = max(self._sent, state.acknowledged) < state.last_sequence
        if not (is_current and self._may_send) or has_unsent:
            return 0
        space = min(self._credit, self._settings.window - len(outbox.numbered))
        return space if space > 0 and sum(len(one.entry) for one in outbox.numbered) < NUMBERED_BYTES else 0

    def _number_next(self, prepared: list[Reading]) -> bool:
        """Number the next wanted readings and add their outgoing forms to `prepared`. Return whether more could be."""
        outbox, state = self._outbox, self._outbox.state
        if not (state.waiting or self._summaries.count) or not (space := self._numbering_space()):
            return False
        assert self._privacy is not None, "nothing leaves without privacy rules"
        # In a backlog every summary is overdue by the clock, although more of its readings follow.
        until_us = self._backlog_us or self._now_us - self._privacy.hold_us
        close = self._summaries.close_any if self._is_stopping else self._summaries.close_due
        prepared += close(until_us, space)
        outbox.number_summaries(prepared)
        if self._is_stopping:
            return False
        has_more, self._backlog_us = False, None
        summaries = len(prepared)
        space -= summaries
        if self._settings.backlog == "beside" and state.backlog_upto:
            has_more = self._number_after(state.backlog_upto, space, prepared)
            space -= len(prepared) - summaries
            # The backlog leaves half of the window to new readings.
            window = min(len(outbox.numbered) + space, self._settings.window)
            space = min(space, (window + 1) // 2 - len(outbox.numbered))
        return (self._number_after(0, space, prepared) or has_more) and bool(state.waiting)

    def _number_after(self, place: int, limit: int, prepared: list[Reading]) -> bool:
        """Number up to `limit` of the readings after a place. Return whether any reading was numbered or discarded."""
        store = self._outbox.store
        # One reading is examined alone first, because it may be held back for minutes, and with it all the others.
        first = store.waiting(place, count=1, limit_bytes=1) if limit > 0 else []
        if not first or self._must_wait(form := self._form(first[0].entry, is_replaced=first[0].key is None)):
            return False
        rows = store.waiting(place, min(max(limit, LOOKAHEAD), BATCH), BATCH_BYTES)
        if isinstance(form, Leaves) and len(rows) <= (left := readings_left(form.reading)):
            rows = store.waiting(place, left + 1, 2 * NUMBERED_BYTES)  # all readings of its message
        self._number_rows(rows, limit, prepared)
        return True

    def _must_wait(self, form: Leaves | Withheld | None) -> bool:
        withdrawals = self._outbox.state.withdrawals
        # A withdrawal may be repeated, so its key's next reading must wait for the answer.
        is_delayed = type(form) is Leaves and (self._check_delay(form) or form.reading.key in withdrawals)
        return is_delayed or len(withdrawals) >= self._settings.window

    def _check_delay(self, form: Leaves) -> bool:
        """Record and return whether a reading is delayed by the privacy rules, or for a subscriber that may return."""
        self._is_delayed_by_privacy = form.not_before_us > self._now_us
        is_early = self._is_delayed_by_privacy or self._interest.awaits(form.reading.attributes)
        # A deliberate delay does not count as a stall, unless an earlier reading is unacknowledged.
        if is_early and self._sent <= self._outbox.state.acknowledged:
            self._progress_us = self._now.uptime_us
        return is_early

    def _number_rows(self, rows: list[Waiting], limit: int, prepared: list[Reading]) -> None:
        """Number up to `limit` of these readings and discard the unwanted ones."""
        outbox, state = self._outbox, self._outbox.state
        numbered: list[Numbered] = []
        done, has_reports, newest_us = 0, bool(self.destination.placed.running), None
        earlier: list[Reading] = []  # summaries that must be sent before the next reading
        for row in rows:
            form = self._form(row.entry, is_replaced=row.key is None)
            reading = form.reading if isinstance(form, Leaves) else None
            # The readings of a message are numbered together, so that its original can be sent with them. If they do
            # not fit, they come first in a later turn, and only there may they exceed the limit.
            left = readings_left(reading)
            if reading is not None and reading.place is not None and not reading.place.index:
                if done and (done + left >= len(rows) or len(numbered) + left >= limit):
                    break
                limit = max(limit, left + 1)
            if len(numbered) >= limit or self._must_wait(form):
                break
            if reading is None or not self._is_wanted(reading):
                self._count_discarded(UNWANTED if reading is not None else _outcome(form))
                reading = None
            elif has_reports and self._summaries.try_add(reading, self._now_us):
                newest_us, reading = reading.time_us, None  # it is summarised instead of sent
            elif has_reports and (
                earlier := self._summaries.close_before(reading, self._now_us, limit - len(numbered))
            ):
                break  # the reading follows in the next turn
            else:
                numbered.append(Numbered(state.last_sequence + len(numbered) + 1, row.entry, row.key is None))
                prepared.append(reading)
            done += 1
            self._was_last_sent = reading is not None
            # A withheld reading leaves the value that is retained upstream in place, unless it is a withdrawal.
            if row.key is not None and (
                not isinstance(form, Withheld) or decode_entry(row.entry).reading.is_withdrawal
            ):
                self._track_retained(row.key, reading, state.last_sequence + len(numbered))
        if done and not outbox.numbered and not numbered:
            self._progress_us = self._now.uptime_us
        outbox.delete(rows[:done])  # first, so that the numbered readings reuse their space
        outbox.number(numbered)
        outbox.number_summaries(earlier)
        prepared += earlier
        self._backlog_us = newest_us if state.waiting else None

    def _track_retained(self, key: str, sent: Reading | None, sequence: int) -> None:
        """Record under which key the destination now retains a reading, and queue the withdrawal of obsolete keys."""
        outbox = self._outbox
        obsolete = {outbox.store.pop_retained(key), sent.key if sent is not None else None}
        if sent is not None and sent.key and sent.valid_for_ms:
            obsolete.discard(sent.key)
            until_us = min(outbox.running_us + 1000 * sent.valid_for_ms, UNTIL_UNPUBLISHED)
            outbox.store.set_retained(key, sent.key, until_us)
        outbox.state.withdrawals |= {one: sequence for one in obsolete if one}

    def _count_discarded(self, outcome: str) -> None:
        if outcome == EXPIRED:
            self._outbox.count_loss(outcome, "readings expired before they could be sent")
        elif outcome == WITHHELD + DAMAGED:
            self._outbox.count_loss(DROPPED + DAMAGED, "readings in the outbox were damaged on disk")
        elif outcome in (WITHHELD + OBSOLETE, WITHHELD + SUPERSEDED):
            self._summaries.count_discarded(outcome.removeprefix(WITHHELD))
        elif outcome == WITHHELD + KEYLESS:
            reason = "only the withdrawal of a publication with a key can be forwarded"
            self._outbox.count_loss(NOT_RETAINED, f"a withdrawn reading stays retained until it expires: {reason}")
        elif outcome != WITHHELD + NOTICE:
            self._outbox.count(outcome)

    # Readings -----------------------------------------------------------------------------------------------------

    @property
    def _may_send(self) -> bool:
        """Whether sending is safe: the privacy rules, the permission and, if readings expire, the time are known."""
        has_rules = self._privacy is not None and self.source.permitted is not None
        return has_rules and (self._route.expires_s is None or self.source.is_subscribed)

    def _dated(self, entry: Entry) -> Reading:
        reading = entry.reading
        if entry.boot:
            reading.time_us, reading.time_error_s = self._outbox.dating.date(entry.boot, entry.uptime_us)
        return reading

    def _form(self, entry: bytes, *, is_replaced: bool) -> Leaves | Withheld | None:
        """Return the form in which a stored reading would leave now, or None if it has expired."""
        assert self._privacy is not None, "nothing leaves without privacy rules"
        reading = self._dated(decode_entry(entry))
        if reading.time_us == UNREADABLE:
            return Withheld(DAMAGED)
        if reading.summary_of is not None:
            if not self.destination.knows_interest:
                return Leaves(reading, NEVER)  # it waits until this connection has named the placed reports
            cause = self._summaries.why_discarded(reading.summary_of, self._privacy)
            return Withheld(cause) if cause else Leaves(reading)
        permitted = self.source.permitted
        is_exempt = permitted in (None, EVERYTHING) or reading.is_notice or reading.is_withdrawal
        if not is_exempt and not normal_matches(permitted or (), reading.attributes):
            return Withheld("permission")
        if is_replaced and reading.key:
            reading.key, reading.valid_for_ms = "", 0
        return self._route.outgoing(reading, self._privacy, self._now_us)

    def _is_wanted(self, reading: Reading) -> bool:
        """Return whether to send a reading. It is tested as it leaves, so raw values influence nothing upstream."""
        settings = self._settings
        if settings.send == "all" or ((reading.key or reading.valid_for_ms) and settings.retained == "always"):
            return True
        wanted = self._interest.wanted
        return wanted is not None and normal_matches(wanted, reading.attributes)

    # The ends -----------------------------------------------------------------------------------------------------

    @property
    def _in_flight(self) -> int:
        destination = self.destination
        return max(self._sent - destination.acknowledged, 0) + len(self._withdrawing) - len(destination.withdrawn)

    @property
    def _credit(self) -> int:
        """How many more readings may be sent now."""
        credit = self.destination.credit
        return credit and min(credit, self._attempts.space(self._in_flight, self._now.uptime_us))

    def _send(self, prepared: list[Reading]) -> None:
        """Send the numbered readings that this connection has not sent, and the withdrawals that are due."""
        outbox, destination = self._outbox, self.destination
        if not destination.is_open or destination.closing is not None:
            return
        self._sent = max(self._sent, destination.acknowledged)
        while self._may_send and (credit := self._credit) and self._sent < outbox.state.last_sequence:
            count = credit + (readings_left(prepared[credit - 1]) if len(prepared) > credit else 0)
            readings, prepared = prepared[:count] or self._prepare_resend(credit), []
            count = destination.send(self._sent + 1, readings) if readings else 0
            self._sent += count
            if count:
                self._attempts.sent(self._now.uptime_us)
            self.recent.extend(filter(None, readings[max(count - RECENT, 0) : count]))
            if not count or count < len(readings):
                break
        for key, after in outbox.state.withdrawals.items():
            # Wait until the earlier readings are acknowledged, or resending one would undo the withdrawal.
            if after <= outbox.state.acknowledged and key not in self._withdrawing:
                if not self._attempts.space(self._in_flight, self._now.uptime_us):
                    break
                self._attempts.sent(self._now.uptime_us)
                self._withdrawing.add(key)
                destination.withdraw(key)

    def _prepare_resend(self, credit: int) -> list[Reading | None]:
        """Return the next numbered readings to send, under the current privacy rules."""
        readings: list[Reading | None] = []
        first = self._sent - self._outbox.state.acknowledged
        for one in islice(self._outbox.numbered, first, None):
            if len(readings) >= min(credit, RESEND_BATCH) and not readings_left(readings[-1]):
                break
            if one.sequence in self._break_reasons:
                readings.append(None)
                continue
            form = self._form(one.entry, is_replaced=one.is_replaced)
            if not isinstance(form, Leaves):
                self._blank_outcomes[one.sequence] = _outcome(form)
            elif form.not_before_us == NEVER or (form.reading.summary_of is None and self._check_delay(form)):
                break
            readings.append(form.reading if isinstance(form, Leaves) else None)
        return readings

    def _update_subscription(self) -> None:
        """Make the source deliver, and its sensors measure, what is wanted or may be wanted after an outage."""
        if self._settings.send == "all" or (self.source.keeps_all and not self.destination.knows_interest):
            interest: NormalForm | None = EVERYTHING
        else:
            interest = self._interest.wanted
            # During an outage the subscription stays as it is. But a new link has none, and until it first hears its
            # destination it must keep everything, because the destination may store it.
            if not self.destination.knows_interest and interest != EVERYTHING:
                return
        if self._subscribed_for != (interest, self._privacy):
            self._subscribed_for = (interest, self._privacy)
            local = None if interest is None else self._route.before_route(interest)
            if local is not None:
                local = EVERYTHING if self._privacy is None else self._privacy.local_filter(local)
            self.source.want(local or None)

    def status(self) -> UplinkStatus:
        outbox, source, destination = self._outbox, self.source, self.destination
        state, running_us = outbox.state, outbox.running_us
        counts = state.counts
        loss_us, loss_text = state.last_loss or (None, "")
        oldest_s = 0.0 if self._oldest_us is None or not state.waiting else max(running_us - self._oldest_us, 0) / 1e6
        is_filling = not destination.is_open and oldest_s >= 1
        ahead_us = outbox.dating.own_error_us if self._route.corrects_clock else None
        problems = [
            self._disk_error and f"the outbox cannot be written, so publishers wait: {self._disk_error}",
            self._blocked,
            "there are no valid privacy rules, so nothing leaves" if self._privacy is None else "",
            source.problem if source.is_open else f"not connected to the broker that it reads from: {source.trouble}",
            destination.problem,
        ]
        return UplinkStatus(
            connected=destination.is_open,
            cut_s=0.0 if destination.is_open else (running_us - outbox.dating.times.contact_us) / 1e6,
            trouble="" if destination.is_open else destination.trouble,
            source_connected=source.is_open,
            problems=list(filter(None, problems)),
            interest=self._interest.text,
            interest_is_current=destination.knows_interest,
            interest_note=(destination.knows_interest and self._interest.note()) or destination.interest_note,
            waiting=state.waiting,
            waiting_bytes=state.waiting_bytes,
            limit_bytes=self._limit_bytes,
            oldest_s=oldest_s,
            full_in_s=max(self._limit_bytes / state.waiting_bytes - 1, 0) * oldest_s if is_filling else None,
            numbered=len(outbox.numbered),
            taken=counts.get(TAKEN, 0),
            sent=counts.get(SENT, 0),
            unwanted=counts.get(UNWANTED, 0),
            withheld=_with_prefix(counts, WITHHELD),
            dropped=_with_prefix(counts, DROPPED),
            refused=counts.get(REFUSED, 0),
            not_retained=counts.get(NOT_RETAINED, 0),
            last_loss=loss_text,
            last_loss_s=None if loss_us is None else (running_us - loss_us) / 1e6,
            clock_ahead_s=None if ahead_us is None else ahead_us / 1e6,
            stalled_s=(self._now.uptime_us - self._progress_us) / 1e6,
            placed_reports=len(destination.placed.ids),
            summarised=counts.get(SUMMARISED, 0),
            summaries=counts.get(SUMMARIES, 0),
            open_summaries=self._summaries.count,
            summary_note=destination.placed.problem or self._summaries.note,
        )


def _outcome(form: Leaves | Withheld | None) -> str:
    return WITHHELD + form.rule if isinstance(form, Withheld) else EXPIRED


def _with_prefix(counts: dict[str, int], prefix: str) -> dict[str, int]:
    return {name.removeprefix(prefix): count for name, count in counts.items() if name.startswith(prefix)}
