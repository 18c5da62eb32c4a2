"""Questions and answers between connection points about valid publications. Each connection point keeps those that were
published through it; these are the questions:

    FindValid      Which of yours match this filter? Asked for a new subscription that is to get them (`initial.py`).
                   The answers come in pieces; several questions are answered side by side, a few publications a turn.
    WithdrawValid  Forget this publication. Asked when a client unpublishes it; the client gets Done when no connection
                   point has it any more.
    TakeValid      Keep these from now on. Asked by a connection point that is to leave, when its last client has gone.
    FindKeys, ReplaceValid    What have you under these keys? Forget what is older. See `replacing.py`.

They are relayed by an access point, and any of them may be lost: a question without an answer is asked again after
ASK_AGAIN_MS, and answering it twice does no harm. When connection points come or go, and after a recovery, all open
questions are asked anew, as publications may have moved from one connection point to another.

An answer that promises something is sent only when it is on disk: that a publication is withdrawn, or taken over. A
connection point that leaves waits until its file holds no publication that others have taken over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from cluster.config import Config
from cluster.connection_point.journal import Journal, OfValid, Recovered
from cluster.connection_point.valid.initial import Initial, PartialAnswer
from cluster.connection_point.valid.replacing import NOBODY, Deny, Permits, Replacing
from cluster.connection_point.valid.valid import (
    Kept,
    Key,
    ValidPublications,
    ValidSearch,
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
    ReplacedValid,
    ReplaceValid,
    TakenValid,
    TakeValid,
    WithdrawnValid,
    WithdrawValid,
)
from cluster.messages.ids import first_number
from cluster.wire.frames import UNTIL_UNPUBLISHED, Done, Refused

RETRY_MS = 1_000
"""The pause before a handover that all peers have refused is attempted again."""
LOOKS = 200
"""Publications looked at in a turn, for all questions; about 5 us each for a small filter, and as much more for every
LOOKS_BYTES of its normal form."""
LOOKS_BYTES = 500
PIECE = 256
PIECE_BYTES = 32 << 10
"""In one answer, as far as the last publication does not go over it."""
PIECE_LOOKS = 20_000
"""Then what was found is sent, so that whoever asks hears something."""
WITHDRAWALS_UNDERWAY = 1024
JUDGED_AT_ONCE = 16
"""Publications of a user with a permission that are to replace others: these are sent here, to be judged."""

SendTo = Callable[[int, AboutValid], None]
Asker = tuple[int, int]
"""A session's number and the client's number of a subscription there."""


@dataclass(slots=True)
class Withdrawal:
    """A publication that a client has unpublished, until all connection points have forgotten it.

    instances: the publisher's instances that have published something valid under this sequence. None while that is
               being asked; `found` has those known so far. Then all connection points are told the instances, as a
               publication may be on its way from one to another.
    waiting:   the connection points that have not answered.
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
    """The valid publications of a connection point that leaves, on their way to another.

    receiver: the connection point that is asked to take them; refused: those that are to leave as well.
    after:    everything up to this key is taken. chunk: what is on its way, under the number `query` (0: nothing is).
    """

    receiver: int
    refused: set[int] = field(default_factory=set)
    after: Key | None = None
    query: int = 0
    chunk: list[tuple[Key, Kept]] = field(default_factory=list)
    retry_ms: int | None = None


class Validity:
    """Keeps this connection point's valid publications, asks the others, and answers them.

    send: puts a message on the lane to an access point. _written: the journal's last portion with a valid publication.
    """

    def __init__(self, slot: int, incarnation: int, config: Config, send: SendTo, journal: Journal) -> None:
        self._slot = slot
        self._settings = config.valid
        self._limits = config.client_limits
        self._send = send
        self._journal = journal
        self._written = 0
        self.store = ValidPublications(config.valid, self._write)
        self.replacing = Replacing(
            slot, self.store, self._new_number, self._tell, self._tell_when_written, self._when_written
        )
        self.now_ms = 0
        self._slots: tuple[int, ...] = ()  # the connection points to ask, this one included
        self._silent = False  # in a recovery: nothing is sent
        self._next_query = first_number(incarnation)
        self._queries: dict[int, tuple[Asker, Initial, int]] = {}  # with the slot that is asked
        self._asking: dict[Asker, Initial] = {}
        self._pieces: dict[tuple[int, int], ValidSearch] = {}  # (slot that asks, its query) -> the answer in the making
        self._held_up: dict[tuple[int, int], ValidSearch] = {}  # those that wait at an undecided publication
        self._decisions = 0  # up to which these have waited
        self._floors: dict[int, int] = {}  # by slot, what `FoundValid.floor` last said
        self._withdrawals: dict[int, Withdrawal] = {}
        self._handover: ValidHandover | None = None
        self._left = False  # everything is handed over
        self.found: set[Asker] = set()
        """The subscriptions for which an answer has come; whoever reads this clears it."""
        self.withdrawn: list[tuple[int, Done | Refused]] = []
        """(connection, answer) to the requests to unpublish that are done; whoever reads this clears it."""
        names = ("valid_kept", "valid_not_kept", "valid_expired", "valid_handed_over", "valid_restored")
        self.counters = dict.fromkeys(names, 0)

    def gauges(self) -> dict[str, int]:
        """Return the counters, and what is held at the moment."""
        return self.counters | {
            "valid_publications": len(self.store),
            "valid_bytes": self.store.bytes,
            "valid_questions": len(self._queries)
            + len(self._pieces)
            + len(self._held_up)
            + len(self._withdrawals)
            + len(self.replacing),
        }

    # The slot's file ----------------------------------------------------------------------------------------------

    def _write(self, write: OfValid) -> None:
        self._journal.write(write)
        self._written = self._journal.present

    def _when_written(self, action: Callable[[], None]) -> None:
        self._journal.when(self._written, action)

    def when(self, portion: int, claim: int, action: Callable[[], None]) -> None:
        """Call the action when that portion of the journal is on disk and all claims up to this number are complete.

        After a recovery it is not called if the claims were not complete before.
        """
        self.replacing.when(claim, partial(self._journal.when, portion, action))

    def restore(self, recovered: Recovered, now_us: int) -> None:
        """Take over what an earlier incarnation has kept. now_us: the time of day, microseconds since 1970."""
        self.store.restore(recovered, now_us, self.now_ms)
        self.replacing.restore()
        self.counters["valid_restored"] += len(self.store)

    # What comes in ------------------------------------------------------------------------------------------------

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
    ) -> list[tuple[int, str]]:
        """Keep publications; return (sequence, reason) of those for which there is no room.

        keys: the replacing key of each, "" for none. They replace what is valid when the claim `replacing.last` is
              complete. permits: which publications the publisher may replace; None: all. deny: is told of
              those that it may not replace.
        user_most: how many the publisher's user may have.
        """
        until_us: int | None = None
        expires_ms: int | None = None
        reason: str | None = None
        if for_ms != UNTIL_UNPUBLISHED:
            until_us = time_us + 1000 * for_ms
            expires_ms = self.now_ms + for_ms
            if for_ms > self._settings.for_s_max * 1000:
                reason = f"valid for {for_ms / 1000:g} s, the limit is {self._settings.for_s_max} s"
        not_kept = []
        claimed: dict[str, Key] = {}
        for place, payload in enumerate(payloads):
            key = (publisher, instance, first_sequence + place)
            if not well_formed(payload, self._limits):
                continue  # the matchers will reject it
            kept = Kept(time_us, until_us, expires_ms, False, payload)
            if keys and keys[place]:
                kept.key, kept.decided = keys[place], False
                if self.store.is_followed(kept.key, key):
                    continue  # it is sent again, and had been replaced
            is_new = key not in self.store
            why_not = reason or self.store.add(key, kept, user_most)
            if why_not is None:
                self.counters["valid_kept"] += 1
            else:
                self.counters["valid_not_kept"] += 1
                not_kept.append((key[2], f"not kept as valid: {why_not}"))
            if kept.key and is_new and key in self.store:
                if kept.key in claimed:
                    self.store.remove(claimed[kept.key])
                claimed[kept.key] = key
        claims = list(claimed.items())
        most = len(claims) if permits is None else JUDGED_AT_ONCE
        for first in range(0, len(claims), most or 1):
            self.replacing.claim(dict(claims[first : first + most]), permits=permits, deny=deny)
        return not_kept

    def settle(self, publisher: str, instance: int, first: int, last: int, rejected: Iterable[int]) -> int:
        """Take note that the matchers have taken, or rejected, the publisher's publications from `first` to `last`.

        Returns the portion of the journal that must be on disk before the publisher is told; 0 for none.
        """
        for sequence in rejected:
            self.store.remove((publisher, instance, sequence))
        return self._written if self.store.settle(publisher, instance, first, last) else 0

    # Asking -------------------------------------------------------------------------------------------------------

    def view(self, slots: Iterable[int]) -> None:
        """Take note of the connection points there are."""
        slots = tuple(sorted({*slots, self._slot}))
        if slots != self._slots:
            self._slots = slots
            self._begin_anew()

    def silence(self) -> None:
        """Ask and answer nothing until `go_on`, as a recovery has begun."""
        self._silent = True
        self._pieces.clear()
        self._held_up.clear()
        self.replacing.void()

    def go_on(self) -> None:
        """Ask all open questions anew, as the recovery is over."""
        self._silent = False
        self._begin_anew()

    def _begin_anew(self) -> None:
        self._queries.clear()
        for asker, initial in self._asking.items():
            initial.ask(self._slots, self._floors)
            self.found.add(asker)
        self.replacing.begin_anew(slot for slot in self._slots if slot != self._slot)
        withdrawals, self._withdrawals = self._withdrawals, {}
        for one in withdrawals.values():
            self._begin(one.session, one.request, one.publisher, one.instances, one.sequence, one.found)
        self._left = False
        if self._handover is not None:
            self._handover = None
            self.leave()

    def ask(self, session: int, initial: Initial) -> None:
        """Begin to look for what a new subscription is to be given; the matchers must hold the subscription already."""
        initial.ask(self._slots, self._floors)
        self._asking[session, initial.number] = initial
        self.found.add((session, initial.number))

    def ask_more(self, session: int, initial: Initial) -> None:
        """Ask the connection points whose last piece is used up for their next one."""
        if self._silent:
            return
        for slot, part in initial.due():
            part.query = self._new_number()
            self._queries[part.query] = ((session, initial.number), initial, slot)
            self._ask(initial, slot, part)

    def _new_number(self) -> int:
        self._next_query += 1
        return self._next_query

    def _ask(self, initial: Initial, slot: int, part: PartialAnswer) -> None:
        assert part.query is not None, "nothing to ask"
        question = FindValid(part.query, part.after, initial.normal_form)
        if slot == self._slot:
            self._find(slot, question)
        else:
            self._tell([slot], question)

    def forget(self, session: int, initial: Initial) -> None:
        """Stop looking for this subscription: it has everything, or is closed."""
        self._asking.pop((session, initial.number), None)
        self.found.discard((session, initial.number))
        for query in initial.queries():
            self._queries.pop(query, None)

    def _tell(self, slots: list[int], content: AboutValid) -> None:
        for slot in () if self._silent else slots:
            self._send(slot, content)

    def _tell_when_written(self, slot: int, content: AboutValid) -> None:
        self._journal.when(self._written, partial(self._tell, [slot], content))

    # Unpublishing -------------------------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether clients that want to unpublish have to wait until earlier requests are done."""
        return len(self._withdrawals) + self.replacing.withdrawals >= WITHDRAWALS_UNDERWAY

    def unpublish(self, session: int, request: int, publisher: str, instance: int | None, sequence: int) -> None:
        """Withdraw a publication everywhere; `withdrawn` has it when that is done. instance: None for any."""
        instances = None if instance is None else [instance]
        self._begin(session, request, publisher, instances, sequence, set())

    def unpublish_key(self, connection: int, request: int, key: str, permits: Permits | None) -> None:
        """Withdraw what is valid under a replacing key; `withdrawn` has the answer when that is done.

        permits: returns whether the client may withdraw it; if not, it stays.
        """
        answer: Done | Refused = Done(request)

        def deny(_: int, reason: str) -> None:
            nonlocal answer
            answer = Refused(request, NotPermittedError.code, reason, None, None)

        def done() -> None:
            self._when_written(partial(self._withdrawn, connection, answer))

        self.replacing.claim({key: NOBODY}, permits=permits, deny=deny, done=done)

    def _begin(
        self,
        session: int,
        request: int,
        publisher: str,
        instances: list[int] | None,
        sequence: int,
        found: set[int],
    ) -> None:
        found = found | set(self.store.withdraw(publisher, instances, sequence))
        others = {slot for slot in self._slots if slot != self._slot}
        one = Withdrawal(session, request, publisher, instances, sequence, found, others)
        if not others:
            self._answered(one)
            return
        self._next_query += 1
        self._withdrawals[self._next_query] = one
        self._tell(sorted(others), WithdrawValid(self._next_query, publisher, instances, sequence))

    def _answered(self, one: Withdrawal) -> None:
        """Go on with a withdrawal that all connection points have answered."""
        if one.instances is None and one.found:
            self._begin(one.session, one.request, one.publisher, sorted(one.found), one.sequence, set())
        else:
            self._when_written(partial(self._withdrawn, one.session, Done(one.request)))

    def _withdrawn(self, connection: int, answer: Done | Refused) -> None:
        self.withdrawn.append((connection, answer))

    # Leaving ------------------------------------------------------------------------------------------------------

    def leave(self) -> bool:
        """Hand all valid publications to another connection point; return whether that is done. Add none from here
        on."""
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
        """Stop handing publications over, as this connection point stays after all."""
        self._handover = None
        self._left = False

    def _hand_over(self) -> None:
        """Send the next publications; set `_left` if there are none."""
        handover = self._handover
        assert handover is not None, "nobody leaves"
        handover.chunk = list(islice(self.store.entries(handover.after, self.now_ms), PIECE))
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
        self._tell([handover.receiver], TakeValid(handover.query, publications))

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
                # All are to leave: others are to come, or some of these will stay after all. Asked again in a while.
                handover.refused.clear()
                handover.retry_ms = self.now_ms + RETRY_MS
                return
            handover.receiver = staying[0]
        self._hand_over()

    # What others say ----------------------------------------------------------------------------------------------

    def received(self, sender: int, content: AboutValid, *, leaving: bool) -> None:
        """Take a question or an answer of another connection point. leaving: this one is to leave."""
        match content:
            case FindValid():
                self._find(sender, content)
            case FoundValid():
                self._found(content)
            case WithdrawValid(query, publisher, instances, sequence):
                withdrawn = self.store.withdraw(publisher, instances, sequence)
                self._tell_when_written(sender, WithdrawnValid(query, withdrawn))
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
        """Keep what another connection point hands over, and say so when it is decided and on disk."""
        keys: dict[str, Key] = {}
        for one in () if leaving else question.publications:
            place, kept = inward(one, self.now_ms)
            if not kept.key:
                self.store.take(place, kept)
            elif self.store.take_undecided(place, kept):
                keys[kept.key] = place
        claim = self.replacing.claim(keys, source=sender) if keys else self._next_query
        answer = TakenValid(question.query, not leaving)
        self.replacing.when(claim, partial(self._tell_when_written, sender, answer))

    def _find(self, sender: int, question: FindValid) -> None:
        try:
            form = decode_normal(question.normal_form)
        except CodecError as error:
            raise AssertionError(f"connection point {sender} asks with {error}") from error
        self._pieces[sender, question.query] = ValidSearch(
            form, question.after, most=PIECE, most_bytes=PIECE_BYTES, most_looked_at=PIECE_LOOKS,
            cost=1 + len(question.normal_form) // LOOKS_BYTES,
        )  # fmt: skip

    def _found(self, answer: FoundValid) -> None:
        asked = self._queries.pop(answer.query, None)
        if asked is None:
            return
        asker, initial, slot = asked
        initial.found(slot, answer.publications, answer.upto, ended=answer.ended)
        self._floors[slot] = max(self._floors.get(slot, 0), answer.floor)
        self.found.add(asker)

    # Rounds -------------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether some question is not answered yet, so that `step` has work."""
        return bool(self._pieces)

    def step(self) -> None:
        """Look at the next few publications for the questions that are open, each in its turn."""
        if self._decisions != self.store.decisions:
            self._decisions = self.store.decisions
            self._pieces |= self._held_up
            self._held_up = {}
        left = LOOKS
        while self._pieces and left > 0:
            key = next(iter(self._pieces))
            piece = self._pieces.pop(key)
            left -= piece.step(self.store, self.now_ms, max(left // (piece.cost * (1 + len(self._pieces))), 1))
            if not piece.full:
                (self._held_up if piece.waits else self._pieces)[key] = piece  # behind the others
                continue
            sender, query = key
            answer = FoundValid(query, piece.found, piece.after, piece.ended, self.replacing.floor)
            if sender == self._slot:
                self._found(answer)
            else:
                self._tell([sender], answer)

    def tick(self, now_ms: int) -> None:
        """Forget what has expired, and ask again what was not answered."""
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
