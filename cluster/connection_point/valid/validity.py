"""Sends and answers the requests about retained (valid) publications between connection points.

    FindValid      Return one page of the publications that match a new subscription's filter (`initial.py`).
    ValidSearches  Several FindValid requests and replies, which one round has produced for the same peer.
    WithdrawValid  Delete an unpublished publication. The client gets Done when all connection points have replied.
    TakeValid      Store these publications. A departing connection point sends this after its last client has gone.
    FindKeys, ReplaceValid    The two phases of replacing a publication (`replacing.py`).

The peer channel delivers these messages reliably, so they have no timeouts. After a recovery or a membership change,
all pending requests are sent again, because a peer may have lost them or publications may have moved. All requests are
idempotent.

Withdrawals and handovers are acknowledged only once they are on disk. A departing connection point also waits until the
publications that it has handed over are deleted from its own disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from cluster.config import Config
from cluster.connection_point.journal import Journal, OfValid, Recovered
from cluster.connection_point.valid.initial import Initial
from cluster.connection_point.valid.replacing import NOBODY, Deny, Permits, Replacing
from cluster.connection_point.valid.search import ValidSearch
from cluster.connection_point.valid.valid import (
    Kept,
    Key,
    ValidPublications,
    inward,
    outward,
    well_formed,
)
from cluster.errors import CodecError, NotPermittedError
from cluster.language import decode_normal
from cluster.messages import (
    AboutValid,
    FindKeys,
    FindValid,
    FoundKeys,
    FoundValid,
    KeyHolder,
    ReplacedValid,
    ReplaceValid,
    TakenValid,
    TakeValid,
    ValidPublication,
    WithdrawnValid,
    WithdrawValid,
)
from cluster.messages.ids import first_number
from cluster.messages.valid import ValidSearches
from cluster.wire.frames import UNTIL_UNPUBLISHED, Done, Refused
from cluster.wire.results import ACKNOWLEDGER
from cluster.wire.retention import REMOVALS, WITHDRAWALS, removal_notice, withdrawal_notice
from cluster.wire.split import is_split, publications_of

RETRY_MS = 1_000
"""The pause before a departing connection point offers its retained publications again, after all peers refused."""
WARNING_MS = 60_000
"""The minimum interval between log lines about publications that a limit kept from being retained."""
LOOKS = 200
"""How many retained publications one search step may scan with a small filter, at about 5 us each."""
DIRECT_LOOKS = 8
"""A local search that scans at most this many retained publications is answered at once instead of being queued."""
LOOKS_BYTES = 500
"""A filter's search cost grows by 1 for every this many bytes, so that large filters scan less per step."""
INDEXED_PER_LOOK = 4
"""Adding this many publications to a new attribute index costs about as much as testing one against a filter."""
PIECE = 256
PIECE_BYTES = 32 << 10
"""The payload size at which a batch of retained publications, for a search or a handover, is full."""
PIECE_LOOKS = 20_000
"""The number of retained publications scanned after which a page of results is sent even if it is not full."""
WITHDRAWALS_IN_FLIGHT = 1024
AUTHORISED_AT_ONCE = 16
"""The maximum number of retained publications to replace per request when each needs a permission check."""

SendTo = Callable[[int, AboutValid], None]
Asker = tuple[int, int]
"""(session number, subscription number)."""


@dataclass(slots=True)
class Withdrawal:
    """An unpublish request that is waiting for replies from other connection points.

    If the publisher's instance is unknown, a first round collects the instances in `found`. A second round sends them
    to all connection points, because the publication may be in transit between two of them.
    """

    session: int
    request: int
    publisher: str
    instances: list[int] | None
    sequence: int
    found: set[int]
    waiting: set[int]


@dataclass(slots=True)
class ValidHandover:
    """The progress of transferring a departing connection point's retained publications to another."""

    receiver: int
    refused: set[int] = field(default_factory=set)
    """The connection points, by slot, that have refused the handover because they are departing too."""
    after: Key | None = None
    """The id of the last retained publication that the receiver has acknowledged."""
    query: int = 0
    chunk: list[tuple[Key, Kept]] = field(default_factory=list)
    retry_ms: int | None = None


class Validity:
    """Owns a connection point's retained publications, and exchanges requests about them with its peers."""

    def __init__(self, slot: int, incarnation: int, config: Config, send: SendTo, journal: Journal) -> None:
        self._slot = slot
        self._settings = config.valid
        self._limits = config.client_limits
        self._send = send
        self._journal = journal
        self._written = 0
        """The journal batch that contains the store's latest write."""
        self.store = ValidPublications(config.valid, self._write)
        self.replacing = Replacing(
            slot, self.store, self._new_number, self._send_all, self._send_when_written, self._when_written
        )
        self.now_ms = 0
        self._slots: tuple[int, ...] = ()  # the connection points to query, including this one
        self._silent = False  # True during a recovery, when nothing is sent
        self._next_query = first_number(incarnation)
        self._queries: dict[int, tuple[Asker, Initial, int]] = {}  # by request id; the int is the peer's slot
        self._asking: dict[Asker, Initial] = {}
        self._pieces: dict[tuple[int, int], ValidSearch] = {}  # running searches, by (requester's slot, request id)
        self._held_up: dict[tuple[int, int], ValidSearch] = {}  # searches blocked at an undecided publication
        self._unsent: dict[int, list[FindValid | FoundValid]] = {}  # by peer's slot; `step` sends them as one message
        self._direct_looks = LOOKS  # what `ask_more` may still scan in this round
        self._decisions = 0  # `store.decisions` when the blocked searches were last retried
        self._floors: dict[int, int] = {}  # by slot, the highest `FoundValid.floor` received
        self._withdrawals: dict[int, Withdrawal] = {}
        self._handover: ValidHandover | None = None
        self._left = False  # whether the handover is complete
        self.found: set[Asker] = set()
        """The subscriptions whose search for retained publications has results or needs a page. Readers clear it."""
        self.withdrawn: list[tuple[int, Done | Refused]] = []
        """(connection, reply) for each finished unpublish request. The consumer clears this list."""
        self.report: Callable[[str, bytes, Callable[[], None] | None], None] | None = None
        """`DetachedPublishers.report`, which is constructed later."""
        self.warning = ""
        """A line for the operator's log. The consumer clears it."""
        self._next_warning_ms = 0
        names = ("valid_kept", "valid_not_kept", "valid_expired", "valid_handed_over", "valid_restored")
        self.counters = dict.fromkeys(names, 0)

    def gauges(self) -> dict[str, int]:
        return self.counters | {
            "valid_publications": len(self.store),
            "valid_bytes": self.store.bytes,
            "valid_full": int(self.store.is_full),
            "valid_questions": len(self._queries)
            + len(self._pieces)
            + len(self._held_up)
            + len(self._withdrawals)
            + len(self.replacing),
        }

    # Persistence --------------------------------------------------------------------------------------------------

    def _write(self, write: OfValid) -> None:
        self._journal.write(write)
        self._written = self._journal.present

    def _when_written(self, action: Callable[[], None]) -> None:
        self._journal.when(self._written, action)

    def when(self, batch: int, claim: int, action: Callable[[], None]) -> None:
        """Run a callback once earlier disk writes and replacements of retained publications have finished.

        It waits for the journal batch `batch`, and for the claims numbered up to `claim`. The action is discarded if a
        recovery begins before the claims are complete.
        """
        self.replacing.when(claim, partial(self._journal.when, batch, action))

    def restore(self, recovered: Recovered, now_us: int) -> None:
        """Restore the retained publications from disk, and finish their replacements. `now_us` is wall-clock time."""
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
        for_ms: int,
        keys: Sequence[str] = (),
        permits: Permits | None = None,
        deny: Deny | None = None,
        user_most: int | None = None,
        *,
        login: str = "",
        is_mqtt: bool = False,
    ) -> list[tuple[int, str]]:
        """Retain a batch of publications; return (sequence, reason) for each one that exceeds a limit.

        Args:
            keys: Each publication's replacing key, or "". Replacement is done when claim `replacing.last` is complete.
            permits: Checks whether the publisher may replace a publication; None allows all.
            deny: Called for each publication that fails that check, or is found to exceed a limit after this call.
            user_most: The maximum number of valid publications for the publisher's user.
            login: The publisher's user, or "" in a cluster without users.
            is_mqtt: Allows any lifetime, because MQTT requires a retained message to replace the previous one.
        """
        until_us: int | None = None
        expires_ms: int | None = None
        reason: str | None = None
        if for_ms != UNTIL_UNPUBLISHED:
            until_us = time_us + 1000 * for_ms
            expires_ms = self.now_ms + for_ms
            if for_ms > self._settings.for_s_max * 1000 and not is_mqtt:
                reason = f"valid for {for_ms / 1000:g} s, the limit is {self._settings.for_s_max} s"
        not_kept: list[tuple[int, str]] = []
        # Without peers, a claim calls `fits` before this method returns, and a refusal is part of the result. With
        # peers, the call comes later, and only `deny` can still report the refusal.
        has_returned = False

        def fits(key: Key, replaced: list[KeyHolder]) -> bool:
            why_not = self.store.shortage(key, replaced, user_most, login) if self.store.is_undecided(key) else None
            self._count_outcome(publisher, why_not)
            if why_not is not None and not has_returned:
                not_kept.append((key[2], f"not kept as valid: {why_not}"))
            elif why_not is not None and deny is not None:
                deny(key[2], why_not)
            return why_not is None

        claimed: dict[str, Key] = {}
        for place, payload in enumerate(payloads):
            key = (publisher, instance, first_sequence + place)
            if not (is_mqtt and is_split(payload)) and not well_formed(payload, self._limits):
                continue  # the matchers will reject it
            kept = Kept(time_us, until_us, expires_ms, False, payload)
            if keys and keys[place]:
                kept.key, kept.decided = keys[place], False
                if self.store.is_followed(kept.key, key):
                    continue  # a retransmission of a publication that has been replaced
            is_new = key not in self.store
            why_not = reason or self.store.add(key, kept, user_most, login)
            # A publication with a key is only admitted provisionally, so `fits` counts its outcome.
            if why_not is not None or not kept.key:
                self._count_outcome(publisher, why_not)
            if why_not is not None:
                not_kept.append((key[2], f"not kept as valid: {why_not}"))
            # A retransmission that is already stored has had its claim. Of several new publications with the same key,
            # only the last is claimed.
            if kept.key and is_new and key in self.store:
                if kept.key in claimed:
                    self.store.remove(claimed[kept.key])
                claimed[kept.key] = key
        claims = list(claimed.items())
        # For a permission check, the peers reply with the payloads of their publications. Small claims bound the size
        # of those replies.
        most = len(claims) if permits is None else AUTHORISED_AT_ONCE
        for first in range(0, len(claims), most or 1):
            self.replacing.claim(dict(claims[first : first + most]), permits=permits, deny=deny, fits=fits)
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
        """Mark the retained publications `first` to `last` as fully delivered, and remove the rejected ones.

        Return the journal batch that must be on disk before they are acknowledged, or 0 for none.
        """
        for sequence in rejected:
            self.store.remove((publisher, instance, sequence))
        return self._written if self.store.settle(publisher, instance, first, last) else 0

    # Queries ------------------------------------------------------------------------------------------------------

    def view(self, slots: Iterable[int]) -> None:
        """Set the connection points to query, and restart all pending requests if that set has changed."""
        slots = tuple(sorted({*slots, self._slot}))
        if slots != self._slots:
            self._slots = slots
            self._restart_queries()

    def silence(self) -> None:
        """Drop the searches for retained publications when a recovery starts, and send nothing until `go_on`."""
        self._silent = True
        self._pieces.clear()
        self._held_up.clear()
        self._unsent.clear()
        self.replacing.void()

    def go_on(self) -> None:
        """Restart all pending requests after a recovery."""
        self._silent = False
        self._restart_queries()

    def _restart_queries(self) -> None:
        self._queries.clear()
        for asker, initial in self._asking.items():
            initial.ask(self._slots, self._floors)
            self.found.add(asker)
        self.replacing.restart_queries(slot for slot in self._slots if slot != self._slot)
        withdrawals, self._withdrawals = self._withdrawals, {}
        for one in withdrawals.values():
            self._begin(one.session, one.request, one.publisher, one.instances, one.sequence, one.found)
        self._left = False
        if self._handover is not None:
            self._handover = None
            self.leave()

    def ask(self, session: int, initial: Initial) -> None:
        """Start the search for a new subscription's retained publications. The matchers must have the subscription."""
        initial.ask(self._slots, self._floors)
        self._asking[session, initial.number] = initial
        self.found.add((session, initial.number))

    def ask_more(self, session: int, initial: Initial) -> bool:
        """Request the next page from each connection point whose previous page has been consumed.

        Return whether this connection point's own page is ready, which it is if the round's scan budget allowed.
        """
        is_ready = False
        for slot, part in () if self._silent else initial.due():
            search = None
            if slot == self._slot:
                search = _search(slot, initial.normal_form, part.after)
                if self._direct_looks > 0:
                    self._direct_looks -= search.step(self.store, self.now_ms, max(DIRECT_LOOKS // search.cost, 1))
                if search.ended:
                    self._take_page(initial, slot, search.found, search.after, True, self.replacing.floor)
                    is_ready = True
                    continue
            part.query = self._new_number()
            self._queries[part.query] = ((session, initial.number), initial, slot)
            if search is None:
                self._unsent.setdefault(slot, []).append(FindValid(part.query, part.after, initial.normal_form))
            else:
                self._pieces[slot, part.query] = search
        return is_ready

    def _new_number(self) -> int:
        self._next_query += 1
        return self._next_query

    def forget(self, session: int, initial: Initial) -> None:
        """Stop the search for a subscription that has received all results or has been closed."""
        self._asking.pop((session, initial.number), None)
        self.found.discard((session, initial.number))
        for query in initial.queries():
            self._queries.pop(query, None)

    def _send_all(self, slots: list[int], content: AboutValid) -> None:
        for slot in () if self._silent else slots:
            self._send(slot, content)

    def _send_when_written(self, slot: int, content: AboutValid) -> None:
        self._journal.when(self._written, partial(self._send_all, [slot], content))

    # Unpublishing -------------------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether new unpublish requests must wait because too many are pending."""
        return len(self._withdrawals) + self.replacing.withdrawals >= WITHDRAWALS_IN_FLIGHT

    def unpublish(self, session: int, request: int, publisher: str, instance: int | None, sequence: int) -> None:
        """Withdraw a publication cluster-wide, then add the reply to `withdrawn`. An instance of None means any."""
        instances = None if instance is None else [instance]
        self._begin(session, request, publisher, instances, sequence, set())

    def unpublish_key(
        self, connection: int, request: int, key: str, permits: Permits | None, *, is_mqtt: bool = False, by: str = ""
    ) -> None:
        """Delete the retained publication under a key, such as an MQTT topic, if `permits` allows it.

        The reply for the client, whose id is `by`, is then added to `withdrawn`.
        """
        answer: Done | Refused = Done(request)
        report, removed = self.report if by else None, []

        def check(holder: KeyHolder) -> bool:
            nonlocal answer
            answer = Done(request, has_deleted=is_mqtt and permits is not None)  # `deny` replaces this reply
            removed.append(holder)
            return permits is None or permits(holder)

        def deny(_: int, reason: str) -> None:
            nonlocal answer
            answer = Refused(request, NotPermittedError.code, reason, None, None)

        def done() -> None:
            reply = partial(self._when_written, partial(self._withdrawn, connection, answer))
            if report is not None and not isinstance(answer, Refused):
                if self._settings.forwarded and not is_mqtt:  # an empty MQTT message is its own notice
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

    def _report_removal(self, origin: Key, kept: Kept) -> None:
        """Report a publication that is withdrawn by its sequence number, which only the SDK can do."""
        if self.report is not None and self._settings.forwarded and origin[0] != ACKNOWLEDGER:
            for notice in _removal_notices(kept.key, origin, kept.payload):
                self.report(REMOVALS, notice, None)

    def _begin(
        self,
        session: int,
        request: int,
        publisher: str,
        instances: list[int] | None,
        sequence: int,
        found: set[int],
    ) -> None:
        found = found | set(self.store.withdraw(publisher, instances, sequence, self._report_removal))
        others = {slot for slot in self._slots if slot != self._slot}
        one = Withdrawal(session, request, publisher, instances, sequence, found, others)
        if not others:
            self._answered(one)
            return
        self._next_query += 1
        self._withdrawals[self._next_query] = one
        self._send_all(sorted(others), WithdrawValid(self._next_query, publisher, instances, sequence))

    def _answered(self, one: Withdrawal) -> None:
        """Continue an unpublish request after all peers have replied.

        If the request named no publisher instance and some were found, repeat it for those. Otherwise finish it.
        """
        if one.instances is None and one.found:
            self._begin(one.session, one.request, one.publisher, sorted(one.found), one.sequence, set())
        else:
            self._when_written(partial(self._withdrawn, one.session, Done(one.request)))

    def _withdrawn(self, connection: int, answer: Done | Refused) -> None:
        self.withdrawn.append((connection, answer))

    # Leaving ------------------------------------------------------------------------------------------------------

    def leave(self) -> bool:
        """Start or continue handing all retained publications to a peer; return whether the handover is complete.

        No publications may be added after the first call.
        """
        others = [slot for slot in self._slots if slot != self._slot]
        if len(self.replacing):
            return False
        if self._left or not len(self.store) or not others:
            return self._journal.has(self._written)
        if self._handover is None:
            self._handover = ValidHandover(others[0])
            self._hand_over()
        return False

    def stay(self) -> None:
        """Cancel the handover, because this connection point is no longer departing."""
        self._handover = None
        self._left = False

    def _hand_over(self) -> None:
        """Send the next batch of publications, or finish the handover if none remain."""
        handover = self._handover
        assert handover is not None, "nobody leaves"
        handover.chunk = list(islice(self.store.entries(self.store.keys_after(handover.after), self.now_ms), PIECE))
        size = 0
        for place, (_, kept) in enumerate(handover.chunk):
            size += len(kept.payload)
            if size > PIECE_BYTES and place:
                del handover.chunk[place:]
                break
        if not handover.chunk:
            self._left = True
            self._handover = None
            return
        self._next_query += 1
        handover.query = self._next_query
        publications = [outward(key, kept, self.now_ms) for key, kept in handover.chunk]
        self.replacing.has_handed_over = True
        self._send_all([handover.receiver], TakeValid(handover.query, publications))

    def _taken(self, sender: int, answer: TakenValid) -> None:
        handover = self._handover
        if handover is None or handover.query != answer.query:
            return
        if answer.taken:
            self.counters["valid_handed_over"] += len(handover.chunk)
            for key, _ in handover.chunk:
                self.store.handed_over(key)
            handover.after = handover.chunk[-1][0]
        else:
            handover.refused.add(sender)
            handover.after, handover.query = None, 0
            staying = [slot for slot in self._slots if slot != self._slot and slot not in handover.refused]
            if not staying:
                # All peers are departing. Retry later: a connection point may join, or cancel its departure.
                handover.refused.clear()
                handover.retry_ms = self.now_ms + RETRY_MS
                return
            handover.receiver = staying[0]
        self._hand_over()

    # Messages from peers ------------------------------------------------------------------------------------------

    def received(self, sender: int, content: AboutValid, *, leaving: bool) -> None:
        """Handle a peer's request or reply. If `leaving` is set, refuse handovers."""
        match content:
            case FindValid(query, after, normal_form):
                self._pieces[sender, query] = _search(sender, normal_form, after)
            case FoundValid():
                self._found(content)
            case ValidSearches(messages):
                for message in messages:
                    self.received(sender, message, leaving=leaving)
            case WithdrawValid(query, publisher, instances, sequence):
                withdrawn = self.store.withdraw(publisher, instances, sequence, self._report_removal)
                self._send_when_written(sender, WithdrawnValid(query, withdrawn))
            case WithdrawnValid(query, instances):
                withdrawal = self._withdrawals.get(query)
                if withdrawal is not None:
                    withdrawal.found.update(instances)
                    withdrawal.waiting.discard(sender)
                    if not withdrawal.waiting:
                        del self._withdrawals[query]
                        self._answered(withdrawal)
            case TakeValid():
                self._take(sender, content, leaving=leaving)
            case TakenValid():
                self._taken(sender, content)
            case FindKeys() | FoundKeys() | ReplaceValid() | ReplacedValid():
                self.replacing.received(sender, content)

    def _take(self, sender: int, question: TakeValid, *, leaving: bool) -> None:
        """Store a departing peer's publications, and acknowledge them once their versions are checked and on disk."""
        keys: dict[str, Key] = {}
        for one in () if leaving else question.publications:
            place, kept = inward(one, self.now_ms)
            if not kept.key:
                self.store.take(place, kept)
            elif self.store.take_undecided(place, kept):
                keys[kept.key] = place
        claim = self.replacing.claim(keys, source=sender) if keys else self._next_query
        answer = TakenValid(question.query, not leaving)
        self.replacing.when(claim, partial(self._send_when_written, sender, answer))

    def _found(self, answer: FoundValid) -> None:
        asked = self._queries.pop(answer.query, None)
        if asked is not None:
            asker, initial, slot = asked
            self._take_page(initial, slot, answer.publications, answer.upto, answer.ended, answer.floor)
            self.found.add(asker)

    def _take_page(
        self, initial: Initial, slot: int, found: list[ValidPublication], upto: Key | None, ended: bool, floor: int
    ) -> None:
        initial.found(slot, found, upto, ended=ended)
        if floor > self._floors.get(slot, 0):
            self._floors[slot] = floor

    # Periodic work ------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether `step` has a search to advance, a request to send or an index to build."""
        return bool(self._pieces or self._unsent or self.store.index.building)

    def step(self) -> None:
        """Advance the searches for retained publications round-robin within a scan budget, and send finished pages."""
        if self._decisions != self.store.decisions:
            self._decisions = self.store.decisions
            self._pieces |= self._held_up
            self._held_up = {}
        if self.store.index.building is not None:
            self.store.build_index(LOOKS * INDEXED_PER_LOOK)
        left = self._direct_looks = LOOKS
        while self._pieces and left > 0:
            key = next(iter(self._pieces))
            piece = self._pieces.pop(key)
            left -= piece.step(self.store, self.now_ms, max(left // (piece.cost * (1 + len(self._pieces))), 1))
            if not piece.full:
                (self._held_up if piece.waits else self._pieces)[key] = piece  # requeue at the back
                continue
            sender, query = key
            answer = FoundValid(query, piece.found, piece.after, piece.ended, self.replacing.floor)
            if sender == self._slot:
                self._found(answer)
            else:
                self._unsent.setdefault(sender, []).append(answer)
        while self._unsent:
            slot, messages = self._unsent.popitem()
            self._send_all([slot], messages[0] if len(messages) == 1 else ValidSearches(messages))

    def tick(self, now_ms: int) -> None:
        """Remove expired retained publications, and retry paused replacements and refused handovers."""
        if not self.now_ms:
            self.store.begin(now_ms)
        self.now_ms = now_ms
        self.counters["valid_expired"] += self.store.expire(now_ms)
        if self._silent:
            return
        self.replacing.tick(now_ms)
        handover = self._handover
        if handover is not None and handover.retry_ms is not None and now_ms >= handover.retry_ms:
            handover.retry_ms = None
            self._hand_over()


def _removal_notices(key: str, origin: Key, payload: bytes) -> list[bytes]:
    """Return a notice for each reading, since any reading of a split message may be the last that crossed a link."""
    publisher, instance, last = origin
    readings = publications_of(payload, string_bytes=1 << 32) if is_split(payload) else [payload]
    numbered = enumerate(readings, last + 1 - len(readings))
    return [removal_notice(key, (publisher, instance, sequence), one) for sequence, one in numbered]


def _search(asker: int, normal_form: bytes, after: Key | None) -> ValidSearch:
    try:
        form = decode_normal(normal_form)
    except CodecError as error:
        raise AssertionError(f"connection point {asker} asks with {error}") from error
    cost = 1 + len(normal_form) // LOOKS_BYTES
    return ValidSearch(form, after, most=PIECE, most_bytes=PIECE_BYTES, most_looked_at=PIECE_LOOKS, cost=cost)
