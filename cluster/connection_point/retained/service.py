"""Sends and answers the requests about retained messages between connection points.

    FindRetained      Return one page of the publications that match a new subscription's filter (`searches.py`).
    RetainedSearches  Several FindRetained requests and replies, which one round has produced for the same peer.
    WithdrawRetained  Delete an unpublished publication. The client gets Done when all connection points have replied.
    TakeRetained      Store these publications. A departing connection point sends them last (`handover.py`).
    FindKeys, ReplaceRetained    The two phases of replacing a publication (`replacing.py`).

The peer channel delivers these messages reliably, so they have no timeouts. After a recovery or a membership change,
all pending requests are sent again, because a peer may have lost them or publications may have moved. All requests are
idempotent.

Withdrawals and handovers are acknowledged only once they are on disk. A departing connection point also waits until the
publications that it has handed over are deleted from its own disk.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from cluster.config import Config
from cluster.connection_point.journal import Journal, OfRetained, Recovered
from cluster.connection_point.retained.erasing import RetainedErasure
from cluster.connection_point.retained.handover import RetainedHandover
from cluster.connection_point.retained.in_flight import InFlight
from cluster.connection_point.retained.peers import RetainedPeers, SendTo
from cluster.connection_point.retained.replacing import NOBODY, Deny, Permits, Replacing
from cluster.connection_point.retained.searches import Searches
from cluster.connection_point.retained.store import EntryId, RetainedEntry, RetainedStore, inward, well_formed
from cluster.errors import NotPermittedError
from cluster.helpers.deadlines import Deadline
from cluster.helpers.empty import NO_DICT
from cluster.messages import (
    AboutRetained,
    FindKeys,
    FindRetained,
    FoundKeys,
    FoundRetained,
    KeyHolder,
    ReplacedRetained,
    ReplaceRetained,
    TakenRetained,
    TakeRetained,
    WithdrawnRetained,
    WithdrawRetained,
)
from cluster.messages.retained import RetainedSearches
from cluster.wire.frames import UNTIL_UNPUBLISHED, Done, Refused
from cluster.wire.results import ACKNOWLEDGER
from cluster.wire.retention import REMOVALS, WITHDRAWALS, removal_notice, withdrawal_notice
from cluster.wire.split import is_split, publications_of

WARNING_MS = 60_000
"""The minimum interval between log lines about publications that a limit kept from being retained."""
WITHDRAWALS_IN_FLIGHT = 1024
AUTHORISED_AT_ONCE = 16
"""The maximum number of retained messages to replace per request when each needs a permission check."""


@dataclass(slots=True)
class Withdrawal:
    """An unpublish request that is waiting for replies from other connection points.

    If the publisher's instance is unknown, a first round collects the instances in `found`. A second round sends them
    to all connection points, because the publication may be in transit between two of them.
    """

    connection: int  # the number of the connection that gets the reply
    request: int
    publisher: str
    instances: list[int] | None
    sequence: int
    found: set[int]
    waiting: set[int]  # the slots that have yet to reply
    notices: list[bytes]  # the removal notices that wait until a reply names an uplink


class RetainedService:
    """Owns a connection point's retained messages, and exchanges requests about them with its peers."""

    def __init__(self, slot: int, incarnation: int, config: Config, send: SendTo, journal: Journal) -> None:
        self._peers = RetainedPeers(slot, incarnation, send)
        self._settings = config.valid
        self._limits = config.client_limits
        self._journal = journal
        self.last_batch = 0
        """The journal batch that contains the store's latest write."""
        self.store = RetainedStore(config.valid, self._write)
        self.replacing = Replacing(
            slot, self.store, self._peers.new_number, self._peers.send_all, self._send_when_written, self._when_written
        )
        self.now_ms = 0
        self._withdrawals: dict[int, Withdrawal] = {}
        self.withdrawn: list[tuple[int, Done | Refused]] = []
        """(connection, reply) for each finished unpublish request. The consumer clears this list."""
        self.report: Callable[[str, bytes, Callable[[], None] | None], None] | None = None
        """Publishes a notice for uplinks, and then runs the callback. It is `DetachedPublishers.report`, set later."""
        self.warning = ""
        """A line for the operator's log. The consumer clears it."""
        self._next_warning_ms = 0
        names = ("valid_kept", "valid_not_kept", "valid_expired", "valid_handed_over", "valid_restored")
        self.counters = dict.fromkeys(names, 0)
        self.erasure = RetainedErasure(self.store)
        self.in_flight = InFlight()
        self.searches = Searches(self._peers, self.store, self.replacing, self.in_flight)
        self.handover = RetainedHandover(self._peers, self.store, self.replacing, self.counters, self._is_written)

    def gauges(self) -> dict[str, int]:
        return self.counters | {
            "valid_publications": len(self.store),
            "valid_bytes": self.store.bytes,
            "valid_full": int(self.store.is_full),
            "valid_questions": len(self.searches) + len(self._withdrawals) + len(self.replacing),
        }

    # Persistence --------------------------------------------------------------------------------------------------

    def _write(self, write: OfRetained) -> None:
        self._journal.write(write)
        if self.store.unnoted:
            self._journal.changed(self.store)
        self.last_batch = self._journal.present

    def _is_written(self) -> bool:
        return self._journal.has(self.last_batch)

    def _when_written(self, action: Callable[[], None]) -> None:
        self._journal.when(self.last_batch, action)

    def when(self, batch: int, claim: int, action: Callable[[], None]) -> None:
        """Run a callback once earlier disk writes and replacements of retained messages have finished.

        It waits for the journal batch `batch`, and for the claims numbered up to `claim`. The action is discarded if a
        recovery begins before the claims are complete.
        """
        self.replacing.when(claim, partial(self._journal.when, batch, action))

    def has_finished(self, batch: int, claim: int) -> bool:
        """Return whether `when` has nothing to wait for."""
        return self._journal.has(batch) and self.replacing.is_complete(claim)

    def restore(self, recovered: Recovered, now_us: int) -> None:
        """Restore the retained messages from disk, and finish their replacements. `now_us` is wall-clock time."""
        self.store.restore(recovered, now_us, self.now_ms)
        self.replacing.restore()
        self.counters["valid_restored"] += len(self.store)

    # Publishing ---------------------------------------------------------------------------------------------------

    def keep(
        self,
        publisher: str,
        instance: int,
        first_sequence: int,
        time_us: int,
        payloads: Iterable[bytes],
        for_ms: int | list[int],
        keys: Sequence[str] = (),
        permits: Permits | None = None,
        deny: Deny | None = None,
        user_most: int | None = None,
        *,
        login: str = "",
        is_mqtt: bool = False,
        older: Mapping[int, Sequence[int]] = NO_DICT,
        connection: int | None = None,
        is_single_reading: bool = False,
    ) -> list[tuple[int, str]]:
        """Retain a batch of publications; return (sequence, reason) for each one that exceeds a limit.

        Args:
            for_ms: The time to live of all publications, or of each.
            keys: Each publication's replacing key, or "". Replacement is done when claim `replacing.last` is complete.
            permits: Checks whether the publisher may replace a publication; None allows all.
            deny: Called for each publication that fails that check, or is found to exceed a limit after this call.
            user_most: The maximum number of retained messages for the publisher's user.
            login: The publisher's user, or "" in a cluster without users.
            is_mqtt: Allows any lifetime, because MQTT requires a retained message to replace the previous one.
            older: By sequence, the sequences of that key's values that may still arrive live (`RecentValues.add`).
            connection: The number of the publisher's connection, if it has one.
            is_single_reading: See `RetainedEntry.is_single_reading`.
        """
        not_kept: list[tuple[int, str]] = []
        # Without peers, a claim calls `fits` before this method returns, and a refusal is part of the result. With
        # peers, the call comes later, and only `deny` can still report the refusal.
        has_returned = False

        def fits(entry_id: EntryId, replaced: list[KeyHolder]) -> bool:
            is_provisional = self.store.is_undecided(entry_id)  # it may have been removed meanwhile
            why_not = self.store.recheck_limits(entry_id, replaced, user_most, login) if is_provisional else None
            self._count_outcome(publisher, why_not)
            if why_not is not None and not has_returned:
                not_kept.append((entry_id[2], f"not kept as valid: {why_not}"))
            elif why_not is not None and deny is not None:
                deny(entry_id[2], why_not)
            return why_not is None

        claimed: dict[str, EntryId] = {}
        for index, payload in enumerate(payloads):
            entry_id = (publisher, instance, sequence := first_sequence + index)
            if not (is_mqtt and is_split(payload)) and not well_formed(payload, self._limits):
                continue  # the matchers will reject it
            entry, too_long = RetainedEntry(time_us, None, None, False, payload), None
            entry.is_single_reading = is_single_reading
            if (life_ms := for_ms if isinstance(for_ms, int) else for_ms[index]) != UNTIL_UNPUBLISHED:
                entry.until_us, entry.expires_ms = time_us + 1000 * life_ms, self.now_ms + life_ms
                if life_ms > self._settings.for_s_max * 1000 and not is_mqtt:
                    too_long = f"valid for {life_ms / 1000:g} s, the limit is {self._settings.for_s_max} s"
            if keys and keys[index]:
                entry.key, entry.decided, entry.older = keys[index], False, older.get(sequence, ())
                if is_single_reading and self.replacing.overwrite(entry_id, entry):
                    self._count_outcome(publisher, None)
                    continue
                if self.store.has_successor(entry.key, entry_id):
                    continue  # a retransmission of a publication that has been replaced
            is_new = entry_id not in self.store
            why_not = too_long or self.store.add(entry_id, entry, user_most, login)
            # A publication with a key is only admitted provisionally, so `fits` counts its outcome.
            if why_not is not None or not entry.key:
                self._count_outcome(publisher, why_not)
            if why_not is not None:
                not_kept.append((sequence, f"not kept as valid: {why_not}"))
            # A retransmission that is already stored has had its claim. Of several new publications with the same key,
            # only the last is claimed.
            if entry.key and is_new and entry_id in self.store:
                if entry.key in claimed:
                    self.store.remove(claimed[entry.key])
                claimed[entry.key] = entry_id
        claims = list(claimed.items())
        # For a permission check, the peers reply with the payloads of their publications. Small claims bound the size
        # of those replies.
        claim_size = len(claims) if permits is None else AUTHORISED_AT_ONCE
        for first in range(0, len(claims), claim_size or 1):
            some = dict(claims[first : first + claim_size])
            self.replacing.claim(some, permits=permits, deny=deny, fits=fits, connection=connection)
        has_returned = True
        return sorted(not_kept)

    def _count_outcome(self, publisher: str, why_not: str | None) -> None:
        self.counters["valid_kept" if why_not is None else "valid_not_kept"] += 1
        if why_not is not None and self.now_ms >= self._next_warning_ms:
            self._next_warning_ms = self.now_ms + WARNING_MS
            self.warning = (
                f"a message of client {publisher!r:.100} was delivered but not retained: {why_not}. The limits are in"
                " the configuration's section `valid` and in a role's `valid_publications`"
            )

    def settle(self, publisher: str, instance: int, first: int, last: int, rejected: Iterable[int]) -> int:
        """Mark the retained messages `first` to `last` as fully delivered, and remove the rejected ones.

        Return the journal batch that must be on disk before they are acknowledged, or 0 for none.
        """
        for sequence in rejected:
            self.store.remove((publisher, instance, sequence))
        return self.last_batch if self.store.settle(publisher, instance, first, last) else 0

    # Peers --------------------------------------------------------------------------------------------------------

    def view(self, slots: Iterable[int]) -> None:
        """Set the connection points to query, and restart all pending requests if that set has changed."""
        slots = tuple(sorted({*slots, self._peers.slot}))
        if slots != self._peers.slots:
            self._peers.slots = slots
            self._restart_queries()

    def silence(self) -> None:
        """Drop the searches for retained messages when a recovery starts, and send nothing until `go_on`."""
        self._peers.is_silent = True
        self.searches.drop()
        self.replacing.drop_callbacks()

    def go_on(self) -> None:
        """Restart all pending requests after a recovery."""
        self._peers.is_silent = False
        self._restart_queries()

    def _restart_queries(self) -> None:
        self.searches.restart()
        self.replacing.restart_queries(self._peers.others)
        withdrawals, self._withdrawals = self._withdrawals, {}
        for one in withdrawals.values():
            self._start_withdrawal(one)
        self.handover.restart()

    def _send_when_written(self, slot: int, content: AboutRetained) -> None:
        self._journal.when(self.last_batch, partial(self._peers.send_all, [slot], content))

    # Unpublishing -------------------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether new unpublish requests must wait because too many are pending."""
        return len(self._withdrawals) + self.replacing.withdrawals >= WITHDRAWALS_IN_FLIGHT

    def unpublish(self, connection: int, request: int, publisher: str, instance: int | None, sequence: int) -> None:
        """Withdraw a publication cluster-wide, then add the reply to `withdrawn`. An instance of None means any."""
        instances = None if instance is None else [instance]
        self._start_withdrawal(Withdrawal(connection, request, publisher, instances, sequence, set(), set(), []))

    def unpublish_key(
        self, connection: int, request: int, key: str, permits: Permits | None, *, is_mqtt: bool = False, by: str = ""
    ) -> None:
        """Delete the retained message under a key, such as an MQTT topic, if `permits` allows it.

        The reply for the client, whose id is `by`, is then added to `withdrawn`.
        """
        answer: Done | Refused = Done(request)
        report = self.report if by else None
        removed: list[KeyHolder] = []

        def check(holder: KeyHolder) -> bool:
            nonlocal answer
            answer = Done(request, has_deleted=is_mqtt and permits is not None)  # `deny` replaces this reply
            removed.append(holder)
            return permits is None or permits(holder)

        def deny(_: int, reason: str) -> None:
            nonlocal answer
            answer = Refused(request, NotPermittedError.code, reason, None, None)

        def done() -> None:
            # Each notice for uplinks wraps `reply`, so the client is answered once those notices are acknowledged.
            reply = partial(self._when_written, partial(self._withdrawn, connection, answer))
            if report is not None and not isinstance(answer, Refused):
                if self._reports_withdrawals and not is_mqtt:  # an empty MQTT message is its own notice
                    reply = partial(report, WITHDRAWALS, withdrawal_notice(key, by), reply)
                if removed and self.replacing.is_watched:
                    last = max(removed, key=lambda one: one.version)
                    *earlier, notice = _removal_notices(
                        key, (last.publisher, last.instance, last.sequence), last.payload
                    )
                    for one in earlier:
                        report(REMOVALS, one, None)
                    reply = partial(report, REMOVALS, notice, reply)
            reply()

        self.replacing.claim({key: NOBODY}, permits=check if permits or report else None, deny=deny, done=done)

    @property
    def _reports_withdrawals(self) -> bool:
        """Whether the SDK's withdrawals are published for uplinks. By default, only once an uplink has asked."""
        return self.replacing.is_watched if self._settings.forwarded is None else self._settings.forwarded

    def _withdraw(self, publisher: str, instances: list[int] | None, sequence: int) -> tuple[list[int], list[bytes]]:
        """Withdraw by sequence number, which only the SDK can do. Return the instances, and the unpublished notices."""
        notices: list[bytes] = []

        def removed(origin: EntryId, entry: RetainedEntry) -> None:
            if publisher != ACKNOWLEDGER:
                notices.extend(_removal_notices(entry.key, origin, entry.payload))

        return self.store.withdraw(publisher, instances, sequence, removed), self._report_removals(notices)

    def _report_removals(self, notices: list[bytes]) -> list[bytes]:
        """Publish removal notices, or return them if no uplink is known yet. A peer's reply may still name one."""
        if self.report is None or not self._reports_withdrawals:
            return notices
        for notice in notices:
            self.report(REMOVALS, notice, None)
        return []

    def _start_withdrawal(self, one: Withdrawal) -> None:
        found, notices = self._withdraw(one.publisher, one.instances, one.sequence)
        one.found.update(found)
        one.notices += notices
        one.waiting = set(self._peers.others)
        if not one.waiting:
            self._continue_withdrawal(one)
            return
        query = self._peers.new_number()
        self._withdrawals[query] = one
        self._peers.send_all(sorted(one.waiting), WithdrawRetained(query, one.publisher, one.instances, one.sequence))

    def _continue_withdrawal(self, withdrawal: Withdrawal) -> None:
        """Continue an unpublish request after all peers have replied.

        If the request named no publisher instance and some were found, repeat it for those. Otherwise finish it.
        """
        if withdrawal.instances is None and withdrawal.found:
            withdrawal.instances = sorted(withdrawal.found)
            self._start_withdrawal(withdrawal)
        else:
            self._when_written(partial(self._withdrawn, withdrawal.connection, Done(withdrawal.request)))

    def _withdrawn(self, connection: int, answer: Done | Refused) -> None:
        self.withdrawn.append((connection, answer))

    # Messages from peers ------------------------------------------------------------------------------------------

    def received(self, sender: int, content: AboutRetained, *, leaving: bool) -> None:
        """Handle a peer's request or reply. If `leaving` is set, refuse handovers."""
        match content:
            case FindRetained() | FoundRetained() | RetainedSearches():
                self.searches.received(sender, content)
            case WithdrawRetained(query, publisher, instances, sequence):
                withdrawn, notices = self._withdraw(publisher, instances, sequence)
                self._send_when_written(sender, WithdrawnRetained(query, withdrawn, notices, self.replacing.is_watched))
            case WithdrawnRetained(query, instances, notices, is_watched):
                self.replacing.is_watched |= is_watched
                withdrawal = self._withdrawals.get(query)
                if withdrawal is None:  # the request was restarted, and the peer has nothing left to report
                    self._report_removals(notices)
                else:
                    withdrawal.notices = self._report_removals(withdrawal.notices + notices)
                    withdrawal.found.update(instances)
                    withdrawal.waiting.discard(sender)
                    if not withdrawal.waiting:
                        del self._withdrawals[query]
                        self._continue_withdrawal(withdrawal)
            case TakeRetained():
                self._adopt(sender, content, leaving=leaving)
            case TakenRetained():
                self.handover.taken(sender, content)
            case FindKeys() | FoundKeys() | ReplaceRetained() | ReplacedRetained():
                self.replacing.received(sender, content)

    def _adopt(self, sender: int, request: TakeRetained, *, leaving: bool) -> None:
        """Store a departing peer's publications, and acknowledge them once their versions are checked and on disk."""
        keys: dict[str, EntryId] = {}
        for one in () if leaving else request.publications:
            entry_id, entry = inward(one, self.now_ms)
            if self.erasure.covers(entry_id, entry):
                continue
            if not entry.key:
                self.store.adopt(entry_id, entry)
            elif self.store.adopt_undecided(entry_id, entry):
                keys[entry.key] = entry_id
        claim = self.replacing.claim(keys, source=sender) if keys else self._peers.last_number
        answer = TakenRetained(request.query, not leaving)
        self.replacing.when(claim, partial(self._send_when_written, sender, answer))

    # Periodic work ------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Remove expired retained messages, and retry paused replacements and refused handovers."""
        self.now_ms = self.searches.now_ms = self.handover.now_ms = now_ms
        self.counters["valid_expired"] += self.store.expire(now_ms)
        self.in_flight.tick(now_ms)
        if self._peers.is_silent:
            return
        self.replacing.tick(now_ms)
        self.handover.tick()

    def deadline_ms(self) -> Deadline:
        return min(
            self.store.deadline_ms(),
            self.in_flight.deadline_ms(),
            self.replacing.deadline_ms(),
            self.handover.deadline_ms(),
        )


def _removal_notices(key: str, origin: EntryId, payload: bytes) -> list[bytes]:
    """Return a notice for each reading, since any reading of a split message may be the last that crossed a link."""
    publisher, instance, last = origin
    readings = publications_of(payload, string_bytes=1 << 32) if is_split(payload) else [payload]
    numbered = enumerate(readings, last + 1 - len(readings))
    return [removal_notice(key, (publisher, instance, sequence), one) for sequence, one in numbered]
