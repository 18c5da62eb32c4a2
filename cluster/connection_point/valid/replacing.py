"""One valid publication a key: a newer one replaces the one that is valid, whoever published it, wherever it is kept.

Each key is a register that every connection point can write, after Attiya, Bar-Noy and Dolev (Journal of the ACM 42(1),
1995) and, for several writers, Lynch and Shvartsman (FTCS 1997). A publication stays at the connection point that took
it in; the others forget what is older. All connection points must answer, not a majority: a dead one is started again
with its disk.

    undecided   FindKeys asks all: what do you have under this key, and what is the highest version that you know?
                Nobody is given the publication meanwhile; who searches here waits.
    decided     It has a version above all that were told, and that is on disk. ReplaceValid tells all: forget what you
                have under the key with a lower version. They answer when it is gone from their disk.
    complete    All have answered. Now the publisher may be told that it is published.

A *claim* is the way of some publications, of one frame, through these states. To withdraw a key is a claim without a
publication; so is one whose publication was withdrawn, or over, before it was decided.

Why there is one winner, and the right one:

* Versions are unique (a count, and the slot), and only a higher one removes a publication. So of all that were decided
  the highest stays. When its claim is complete, nothing lower is left anywhere, and none can come: a claim that is late
  finds the higher version in the answers, and gives way.
* If B is published after A was acknowledged, all connection points know A's version when B asks, so B's is higher. Of
  two that are published at the same time either may win, the same one everywhere.
* A publisher that has lost its connection sends again, perhaps to another connection point, while the former one still
  works on the same publications. Of one publisher the later one wins: an earlier one that finds it gives way, and if
  the earlier one has the higher version already, the later one takes one above it.
* The later one may be undecided, or replaced by a third publisher already, and so not be found. Therefore the earlier
  one is not decided while the claim of the later one is incomplete: it learns of that claim from an answer or from the
  claim's own FindKeys, and asks again. Either the later one's ReplaceValid removes it, or the later one is refused or
  lost in a crash, and the earlier one goes on. A claim waits only for a publication that is later than all of its own,
  so no two wait for each other.
* Who may not replace what is valid is refused, by the answers to its question. If something is replaced under the key
  while they are on their way, they may be older than that, and it asks again.
* A crash: what was decided is on disk, and the next incarnation completes the claim with the same version. What was not
  is sent again by its publisher. A view change: all open questions are asked anew, of the connection points that there
  are then; one that is new knows nothing, and hears of the versions in the answers of the others.
* A connection point that leaves hands its publications to another, when its own claims are complete. That one claims
  them with the versions that they have, and takes only what is still there where it came from: a publication that was
  replaced on its way is not.

The order in which two subscribers get such publications live may differ, as for any two publishers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from cluster.connection_point.valid.valid import Key, ValidPublications
from cluster.messages import AboutValid, FindKeys, FoundKeys, KeyHolder, ReplacedValid, ReplaceValid

SLOT_BITS = 11
"""Of a version, for the slot that gave it; the rest is a count."""
CLAIMED_AT_ONCE = 256
POLL_MS = 1_000
ASKED_AGAIN = 3
"""Times that a claim asks again as others replace something under its key: it is not to wait for ever."""
NOBODY: Key = ("", 0, 0)
"""In place of a publication: the key is withdrawn."""

Permits = Callable[[KeyHolder], bool]
"""Returns whether a publisher may replace or withdraw this publication."""
Deny = Callable[[int, str], None]
"""Takes the sequence of a publication that may not replace the one that is valid, and why."""


@dataclass(slots=True)
class Claim:
    """Some publications that are to replace what is valid under their keys.

    keys:    key -> the publication, or NOBODY.
    source:  the connection point that hands them over, and still has them; None for new ones.
    permits: which publications the publisher may replace; None: any. deny: is told of those that it may not.
    query:   the number of the present question; 0 while its disk is waited for, or before the first.
    waiting: the connection points that have not answered it.
    found:   what they hold under the keys: (slot, holder).
    decided: key -> version, once all have answered the first question. writing: portions of the journal that must be on
             disk before others are told.
    is_late: something was replaced under one of the keys since they were asked for, which `permits` has to see.
    again:   how often they were asked for once more because of that.
    contested: the keys under which a later publication of the publisher is being claimed elsewhere.
    """

    number: int
    keys: dict[str, Key]
    source: int | None = None
    permits: Permits | None = None
    deny: Deny | None = None
    done: Callable[[], None] | None = None
    query: int = 0
    asked_ms: int = 0
    waiting: set[int] = field(default_factory=set)
    found: dict[str, list[tuple[int, KeyHolder]]] = field(default_factory=dict)
    decided: dict[str, int] = field(default_factory=dict)
    writing: int = 0
    is_late: bool = False
    again: int = 0
    contested: set[str] = field(default_factory=set)
    is_paused: bool = False
    """Whether the claim waits for a contested key. It polls, because querying at once would flood the relay."""


class Replacing:
    """The claims of one connection point, and its answers to those of others.

    number: gives numbers for questions, ascending, that no earlier incarnation has used.
    tell:   sends to connection points. tell_written: sends to one when what was written so far is on disk.
    when_written: calls when what was written so far is on disk.
    """

    def __init__(
        self,
        slot: int,
        store: ValidPublications,
        number: Callable[[], int],
        tell: Callable[[list[int], AboutValid], None],
        tell_written: Callable[[int, AboutValid], None],
        when_written: Callable[[Callable[[], None]], None],
    ) -> None:
        self._slot = slot
        self._store = store
        self._number = number
        self._tell = tell
        self._tell_written = tell_written
        self._when_written = when_written
        self._others: tuple[int, ...] = ()
        self._count = 0  # of the highest version heard of
        self._claims: dict[int, Claim] = {}  # by number, ascending, those that are not complete
        self._queries: dict[int, Claim] = {}
        self._judged: dict[str, set[int]] = {}  # by key, the undecided claims with `permits`
        # By (key, publisher, instance), the numbers of the incomplete claims, except handovers.
        self._underway: dict[tuple[str, str, int], set[int]] = {}
        self._waiting: dict[int, list[Callable[[], None]]] = {}  # by claim, what is called when it is complete
        self.now_ms = 0
        self.last = 0
        """The number of the last claim."""
        self.withdrawals = 0
        """Claims that withdraw a key."""

    def __len__(self) -> int:
        return len(self._claims)

    @property
    def floor(self) -> int:
        """All claims of this connection point with a lower version than this are complete."""
        underway = [version for claim in self._claims.values() for version in claim.decided.values()]
        return min(underway, default=(self._count + 1) << SLOT_BITS)

    # Claiming ---------------------------------------------------------------------------------------------------------

    def claim(
        self,
        keys: dict[str, Key],
        *,
        source: int | None = None,
        permits: Permits | None = None,
        deny: Deny | None = None,
        done: Callable[[], None] | None = None,
    ) -> int:
        """Begin a claim; return its number, for `when`. Its publications are in the store, undecided.

        done: called when it is complete, even if a recovery comes between.
        """
        number = self.last = self._number()
        claim = Claim(number, keys, source, permits, deny, done)
        self._add(claim)
        self.withdrawals += done is not None
        for key in keys if permits is not None else ():
            self._judged.setdefault(key, set()).add(number)
        self._find(claim)
        return number

    def restore(self) -> None:
        """Take up the claims of an earlier incarnation: any of what it had decided may not be complete."""
        holders = self._store.holders()
        for first in range(0, len(holders), CLAIMED_AT_ONCE):
            some = holders[first : first + CLAIMED_AT_ONCE]
            number = self._number()
            claim = Claim(number, {key: place for key, place, _ in some})
            self._add(claim)
            claim.decided = {key: version for key, _, version in some}
            self._hear(max(claim.decided.values()))

    def when(self, number: int, action: Callable[[], None]) -> None:
        """Call the action when all claims up to this number are complete, unless a recovery begins before."""
        first = next(iter(self._claims), None)
        if first is None or number < first:
            action()
        else:
            self._waiting.setdefault(number, []).append(action)

    def void(self) -> None:
        """Forget the actions that wait, as a recovery begins: what they are about is asked for again."""
        self._waiting.clear()

    def begin_anew(self, others: Iterable[int]) -> None:
        """Ask all open questions of these connection points."""
        self._others = tuple(others)
        for claim in list(self._claims.values()):
            if not claim.decided:
                self._find(claim)
            elif not claim.writing:
                self._replace(claim)

    def tick(self, now_ms: int) -> None:
        """Repeat the queries of paused claims."""
        self.now_ms = now_ms
        for claim in [claim for claim in self._claims.values() if claim.is_paused]:
            if now_ms - claim.asked_ms >= POLL_MS or not self._is_blocked(claim):
                self._find(claim)

    def _add(self, claim: Claim) -> None:
        self._claims[claim.number] = claim
        for origin in _origins(claim):
            self._underway.setdefault(origin, set()).add(claim.number)

    def _find(self, claim: Claim) -> None:
        """Ask what there is under the keys."""
        claim.found = {}
        claim.is_late = claim.is_paused = False
        claim.contested.clear()
        if not self._question(claim):
            self._decide(claim)

    def _replace(self, claim: Claim) -> None:
        """Have everything older forgotten; to be called when the versions are on disk."""
        if not self._question(claim):
            self._complete(claim)

    def _question(self, claim: Claim) -> bool:
        """Ask the others, if there are any."""
        self._queries.pop(claim.query, None)
        claim.query = self._number()
        claim.waiting = set(self._others)
        if claim.waiting:
            self._queries[claim.query] = claim
            self._ask(claim)
        return bool(claim.waiting)

    def _ask(self, claim: Claim) -> None:
        claim.asked_ms = self.now_ms
        if claim.decided:
            claims = [(key, version, *claim.keys[key]) for key, version in claim.decided.items()]
            self._tell(sorted(claim.waiting), ReplaceValid(claim.query, claims))
        else:
            places = list(claim.keys.values()) if claim.source is None else []
            question = FindKeys(claim.query, list(claim.keys), claim.permits is not None, places)
            self._tell(sorted(claim.waiting), question)

    def _decide(self, claim: Claim) -> None:
        """Give the publications their versions, as all have answered; remove those that are not to be valid."""
        if self._is_blocked(claim):
            claim.is_paused = True
            return
        if claim.is_late and claim.again < ASKED_AGAIN:
            claim.again += 1
            self._find(claim)
            return
        for key in claim.keys if claim.permits is not None else ():
            self._judged[key].discard(claim.number)
            if not self._judged[key]:
                del self._judged[key]
        for key, place in claim.keys.items():
            if place in self._store.followed:
                self._store.followed.remove(place)
                continue
            version = self._version(claim, key, place)
            if not version:
                if self._store.is_undecided(place):
                    self._store.remove(place)
                continue
            claim.decided[key] = version
            if self._store.is_undecided(place):
                self._store.decide(place, version)
            else:
                # A withdrawal, or it was withdrawn meanwhile, or its time is over: what is older is replaced as well.
                self._store.forget(key, version, place)
        if claim.decided:
            self._write(claim)
        else:
            self._complete(claim)

    def _is_blocked(self, claim: Claim) -> bool:
        return not all(self._is_superseded(claim, key) for key in claim.contested)

    def _is_superseded(self, claim: Claim, key: str) -> bool:
        """Return whether a later publication of the same publisher is known to be decided under the key."""
        place = claim.keys[key]
        found = claim.found.get(key, ())
        return place in self._store.followed or any(_is_followed(place, _place(one)) for _, one in found)

    def _version(self, claim: Claim, key: str, place: Key) -> int:
        """Return the version of a publication, 0 if it is not to be valid."""
        held = claim.found.get(key, [])
        own = self._store.holder(key)
        if own is not None:
            held = [*held, (self._slot, own)]
        if claim.source is not None:
            version = self._store.version(place)  # 0 if it is gone
            there = claim.source not in self._others or (claim.source, version) in [
                (slot, one.version) for slot, one in held
            ]
            return version if there and all(one.version <= version for _, one in held) else 0
        if any(_is_followed(place, _place(one)) for _, one in held):
            return 0
        if claim.permits is not None and not all(claim.permits(one) for _, one in held):
            if claim.deny is not None:
                claim.deny(place[2], f"this user may not replace what is valid under the key {key!r}")
            return 0
        return self._next_version()

    def _next_version(self) -> int:
        self._count += 1
        return self._count << SLOT_BITS | self._slot

    def _write(self, claim: Claim) -> None:
        """Tell the others when the versions are on disk."""
        self._queries.pop(claim.query, None)
        claim.query, claim.waiting = 0, set()
        claim.writing += 1
        self._when_written(partial(self._written, claim))

    def _written(self, claim: Claim) -> None:
        claim.writing -= 1
        if not claim.writing:
            self._replace(claim)

    def _complete(self, claim: Claim) -> None:
        self._queries.pop(claim.query, None)
        del self._claims[claim.number]
        for origin in _origins(claim):
            self._underway[origin].remove(claim.number)
            if not self._underway[origin]:
                del self._underway[origin]
        if claim.done is not None:
            self.withdrawals -= 1
            claim.done()
        first = next(iter(self._claims), None)
        for number in sorted(self._waiting):
            if first is not None and number >= first:
                break
            for action in self._waiting.pop(number):
                action()

    # What others say --------------------------------------------------------------------------------------------------

    def received(self, sender: int, content: FindKeys | FoundKeys | ReplaceValid | ReplacedValid) -> None:
        """Take a question or an answer of another connection point."""
        match content:
            case FindKeys(query, keys, payloads, places):
                holders = [(key, holder) for key in keys if (holder := self._store.holder(key)) is not None]
                if not payloads:
                    holders = [(key, msgspec.structs.replace(holder, payload=b"")) for key, holder in holders]
                contested = self._contest(keys, places) if places else []
                self._tell([sender], FoundKeys(query, self._count << SLOT_BITS, holders, contested))
            case FoundKeys(query, version, holders, contested):
                self._hear(version)
                claim = self._answered(query, sender)
                if claim is not None:
                    claim.contested.update(contested)
                    for key, holder in holders:
                        claim.found.setdefault(key, []).append((sender, holder))
                    if not claim.waiting:
                        self._decide(claim)
            case ReplaceValid(query, claims):
                higher = []
                for key, version, publisher, instance, sequence in claims:
                    self._hear(version)
                    for number in self._judged.get(key, ()):
                        self._claims[number].is_late = True
                    holder = self._give_way(key, version, (publisher, instance, sequence))
                    if holder is not None:
                        higher.append((key, msgspec.structs.replace(holder, payload=b"")))
                self._tell_written(sender, ReplacedValid(query, higher))
            case ReplacedValid(query, higher):
                claim = self._answered(query, sender)
                if claim is not None:
                    for key, holder in higher:
                        self._beaten(claim, key, holder)
                    if claim.query and not claim.waiting:
                        self._complete(claim)

    def _contest(self, keys: list[str], places: list[Key]) -> list[str]:
        """Compare another connection point's claim with those of the same publisher here.

        Mark the undecided ones that are earlier; return the keys under which one is later.
        """
        last = _last_sequence(places)
        contested = []
        for key, (publisher, instance, sequence) in zip(keys, places, strict=True):
            claims = [self._claims[number] for number in self._underway.get((key, publisher, instance), ())]
            if any(claim.keys[key][2] > last for claim in claims):
                contested.append(key)
            for claim in claims:
                if not claim.decided and sequence > _last_sequence(claim.keys.values()):
                    claim.contested.add(key)
        return contested

    def _hear(self, version: int) -> None:
        self._count = max(self._count, version >> SLOT_BITS)

    def _answered(self, query: int, sender: int) -> Claim | None:
        """Return the claim that this is an answer to, None if it has come before."""
        claim = self._queries.get(query)
        if claim is None or sender not in claim.waiting:
            return None
        claim.waiting.discard(sender)
        return claim

    def _give_way(self, key: str, version: int, place: Key) -> KeyHolder | None:
        """Forget what is older than another connection point's claim; return what is here and newer."""
        holder = self._store.holder(key)
        if holder is not None and holder.version < version and _is_followed(place, _place(holder)):
            # Both are of one publisher, and the one here came later: it is to have the higher version.
            for claim in self._claims.values():
                if claim.keys.get(key) == _place(holder) and key in claim.decided:
                    self._raise(claim, key)
        self._store.forget(key, version, place)
        holder = self._store.holder(key)
        return holder if holder is not None and holder.version > version else None

    def _beaten(self, claim: Claim, key: str, holder: KeyHolder) -> None:
        """Give way to a publication with a higher version, or take one above it if it came before."""
        self._hear(holder.version)
        place, version = claim.keys[key], claim.decided[key]
        if version > holder.version or self._store.version(place) != version:
            return
        if _is_followed(_place(holder), place):
            self._raise(claim, key)
        else:
            self._store.remove(place)

    def _raise(self, claim: Claim, key: str) -> None:
        """Take a version above all that are known, and tell everybody."""
        claim.decided[key] = self._next_version()
        self._store.decide(claim.keys[key], claim.decided[key])
        self._write(claim)


def _origins(claim: Claim) -> list[tuple[str, str, int]]:
    """Return (key, publisher, instance) of a claim's publications; none for a handover, which keeps its versions."""
    if claim.source is not None:
        return []
    return [(key, publisher, instance) for key, (publisher, instance, _) in claim.keys.items()]


def _last_sequence(places: Iterable[Key]) -> int:
    return max(sequence for _, _, sequence in places)


def _place(holder: KeyHolder) -> Key:
    return holder.publisher, holder.instance, holder.sequence


def _is_followed(one: Key, other: Key) -> bool:
    """Tell whether both are of one publisher, and it has sent the other one later."""
    return one[:2] == other[:2] and one[2] < other[2]
