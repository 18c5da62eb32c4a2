"""The valid publications of one connection point: those published through it with `valid_for`, until their time is up.

A publication is kept under (publisher, instance, sequence) from the moment it is accepted until it expires, its
publisher withdraws it, or the matchers reject it. New subscriptions are given what they match of these (`initial.py`).

Order: a question is answered in the order of the keys, in pieces, and each piece says up to which key it goes. The
connection point that asks sends that key with its next question, so nothing is remembered here between two pieces. What
is added meanwhile was published after the question, and comes to the subscription live.

The hard case is a publication that is withdrawn while a copy of it is still on its way here: sent again by a publisher
that has changed its connection point, or handed over by a connection point that leaves. So the last withdrawals are
remembered, and a publication that one of them names is not taken.

A crash of the connection point loses nothing that was promised. A publication is written to the slot's file
(`journal.py`) when it is settled, and acknowledged when it is on disk; one that is not settled is sent again by its
publisher. What another connection point hands over is on disk before that one is told so, and a withdrawal before the
client gets Done. The next incarnation restores all of it.

One that has a replacing key is *undecided* until all connection points have said what they have under it
(`replacing.py`). Then it gets a version, and whatever is here under the key with a lower one is removed. Who searches
waits at an undecided one, as its place among the others with the key is not known.

Time: in memory, a publication expires at a time on the clock of Tick; on disk, at a time of day. If the clock of the
day is set while no incarnation runs, the end moves by as much, but nothing becomes valid for longer than it was at
first.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import msgspec
from sortedcontainers import SortedDict, SortedList

from cluster.config import ClientLimits, ValidSettings
from cluster.connection_point.journal import (
    OfValid,
    Recovered,
    RemoveValid,
    RemoveWithdrawal,
    SaveValid,
    SaveWithdrawal,
)
from cluster.language import normal_matches
from cluster.language.normal import NormalForm
from cluster.messages import KeyHolder, ValidPublication
from cluster.users.gate import owner_of
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_PREFIX

Key = tuple[str, int, int]
"""(publisher, instance, sequence)."""

WITHDRAWALS_REMEMBERED = 10_000
EXPIRED_AT_ONCE = 2_000
"""Removed in one go, about 10 ms; the rest later. What has expired is found by nobody, removed or not."""
KEPT_BYTES = 400
"""What a publication costs beside its payload, about."""

_attributes = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None])


@dataclass(slots=True)
class Kept:
    """A valid publication.

    until_us, expires_ms: when it expires, by the time of day and on the clock of Tick; None: when it is withdrawn.
    settled: it is matched, and no notification of it is on its way any more.
    saved:   it is on disk, or about to be.
    key:     what it replaces others under, "" for nothing. version: see `replacing.py`; 0 if it has none.
    decided: it has its version, or needs none.
    """

    time_us: int
    until_us: int | None
    expires_ms: int | None
    settled: bool
    payload: bytes
    saved: bool = False
    key: str = ""
    version: int = 0
    decided: bool = True

    @property
    def size(self) -> int:
        """What it costs, in bytes."""
        return len(self.payload) + len(self.key) + KEPT_BYTES


class ValidPublications:
    """The store. Cost: O(log n) to add or remove; a step of a question is bounded by the caller.

    write: has something written to the slot's file.
    """

    def __init__(self, settings: ValidSettings, write: Callable[[OfValid], None]) -> None:
        self._settings = settings
        self._write = write
        self._valid: SortedDict[Key, Kept] = SortedDict()
        self._expiring: SortedList[tuple[int, Key]] = SortedList()
        self._withdrawn: OrderedDict[Key, None] = OrderedDict()
        self._holders: dict[str, Key] = {}  # by key, the decided publication
        self._undecided: dict[str, dict[Key, None]] = {}  # by key, ordered sets
        self._counts: Counter[str] = Counter()  # by user, where there are users
        self._result_counts: Counter[str] = Counter()  # by `_result_kind`
        self._result_bytes: Counter[str] = Counter()
        self.bytes = 0
        """Of all of them, KEPT_BYTES each included."""
        self.decisions = 0
        """How many publications have ceased to be undecided."""
        self.followed: set[Key] = set()
        """Those that were removed undecided, as a later one of their publisher came before them; whoever reads this
        removes them."""

    def __len__(self) -> int:
        return len(self._valid)

    def __contains__(self, key: Key) -> bool:
        return key in self._valid

    def add(self, key: Key, valid: Kept, user_most: int | None = None) -> str | None:
        """Keep a publication; return why not, if there is no room for it. One that is here already stays as it is.

        user_most: how many its publisher's user may have.
        """
        if key in self._valid or key in self._withdrawn:
            return None
        user = owner_of(key[0])
        if valid.key in self._holders and user_most is not None:
            user_most += owner_of(self._holders[valid.key][0]) == user  # which it replaces
        if user_most is not None and self._counts[user] >= user_most:
            return f"{user_most} publications of this user are valid at this connection point, as its role allows"
        most, most_bytes = self._settings.publications, self._settings.bytes
        kind = _result_kind(key[0])
        if valid.key in self._holders:
            most += 1  # which it replaces
        elif kind and (4 * self._result_counts[kind] >= most or 4 * self._result_bytes[kind] >= most_bytes):
            return f"the results of {kind} take a quarter of the room for valid publications"
        # A result that was not kept would leave an outdated one valid, such as an alarm that has ended.
        if len(self._valid) >= most and not (kind and valid.key in self._holders):
            return f"{len(self._valid)} publications are valid at this connection point, the limit is {most}"
        if self.bytes + valid.size > most_bytes:
            return f"the valid publications at this connection point take {self.bytes} bytes, the limit is {most_bytes}"
        self._put(key, valid)
        return None

    def take(self, key: Key, valid: Kept) -> None:
        """Keep what another connection point has had, over the limits if need be: it was promised."""
        held = self._valid.get(key)
        if held is not None:
            held.settled = held.settled or valid.settled
            self._save(key, held)
        elif key not in self._withdrawn:
            self._put(key, valid)
            self._save(key, valid)

    def take_undecided(self, key: Key, valid: Kept) -> bool:
        """Take note of a publication with a replacing key that another connection point has had; return whether it is
        new here, and so to be decided."""
        if key in self._valid or key in self._withdrawn:
            return False
        valid.decided = False
        self._put(key, valid)
        return True

    def _save(self, key: Key, valid: Kept) -> None:
        if not valid.saved and valid.decided:
            valid.saved = True
            self._write(
                SaveValid(*key, valid.time_us, valid.until_us, valid.settled, valid.payload, valid.key, valid.version)
            )

    def restore(self, recovered: Recovered, now_us: int, now_ms: int) -> None:
        """Take over what an earlier incarnation has saved. now_us: the time of day; now_ms: on the clock of Tick."""
        for publisher, instance, sequence in recovered.withdrawals:
            self._withdrawn[publisher, instance, sequence] = None
        for publisher, instance, sequence, time_us, until_us, settled, payload, name, version in recovered.valid:
            key = (publisher, instance, sequence)
            expires_ms = None
            if until_us is not None:
                left_us = min(until_us - now_us, until_us - time_us)
                if left_us <= 0:
                    self._write(RemoveValid(*key))
                    continue
                expires_ms = now_ms + -(-left_us // 1000)
            self._put(key, Kept(time_us, until_us, expires_ms, settled, payload, True, name, version))

    def begin(self, now_ms: int) -> None:
        """Correct all times with the first Tick: until then publications were kept as if the time was 0."""
        self._expiring = SortedList((expires_ms + now_ms, key) for expires_ms, key in self._expiring)
        for expires_ms, key in self._expiring:
            self._valid[key].expires_ms = expires_ms

    def _put(self, key: Key, valid: Kept) -> None:
        self._valid[key] = valid
        self._counts[owner_of(key[0])] += 1
        self.bytes += valid.size
        self._count_result(key, valid, 1)
        if valid.expires_ms is not None:
            self._expiring.add((valid.expires_ms, key))
        if not valid.decided:
            self._undecided.setdefault(valid.key, {})[key] = None
        elif valid.key:
            self._holders[valid.key] = key

    def _count_result(self, key: Key, valid: Kept, step: int) -> None:
        kind = _result_kind(key[0])
        if kind:
            self._result_counts[kind] += step
            self._result_bytes[kind] += step * valid.size

    def remove(self, key: Key) -> bool:
        """Forget a publication; tell whether it was there."""
        valid = self._valid.pop(key, None)
        if valid is None:
            return False
        user = owner_of(key[0])
        self._counts[user] -= 1
        if not self._counts[user]:
            del self._counts[user]
        self.bytes -= valid.size
        self._count_result(key, valid, -1)
        if valid.expires_ms is not None:
            self._expiring.remove((valid.expires_ms, key))
        if not valid.decided:
            self._decided(key, valid)
        elif valid.key and self._holders.get(valid.key) == key:
            del self._holders[valid.key]
        self._unsave(key, valid)
        return True

    # Replacing keys ---------------------------------------------------------------------------------------------------

    def _decided(self, key: Key, valid: Kept) -> None:
        undecided = self._undecided[valid.key]
        del undecided[key]
        if not undecided:
            del self._undecided[valid.key]
        self.decisions += 1

    def decide(self, key: Key, version: int) -> None:
        """Give a publication its version, which is above that of what it replaces here."""
        valid = self._valid[key]
        if not valid.decided:
            self._decided(key, valid)
            valid.decided = True
        self.forget(valid.key, version, key)
        valid.version, valid.saved = version, False
        self._holders[valid.key] = key
        self._save(key, valid)

    def forget(self, name: str, version: int, by: Key) -> None:
        """Remove what has a replacing key and a lower version, and what the same publisher had sent before `by`."""
        holder = self._holders.get(name)
        if holder is not None and holder != by and self._valid[holder].version < version:
            self.remove(holder)
        for key in list(self._undecided.get(name, ())):
            if key[:2] == by[:2] and key[2] < by[2]:
                self.remove(key)
                self.followed.add(key)

    def is_followed(self, name: str, key: Key) -> bool:
        """Tell whether the publisher has sent something later under this replacing key that is here."""
        others = (self._holders.get(name), *self._undecided.get(name, ()))
        return any(other is not None and other[:2] == key[:2] and other[2] > key[2] for other in others)

    def is_undecided(self, key: Key) -> bool:
        """Tell whether a publication is here and has no version yet."""
        valid = self._valid.get(key)
        return valid is not None and not valid.decided

    def version(self, key: Key) -> int:
        """Return a publication's version, 0 for one that has none or is not here."""
        valid = self._valid.get(key)
        return 0 if valid is None else valid.version

    def holder(self, name: str) -> KeyHolder | None:
        """Return the decided publication that has a replacing key."""
        key = self._holders.get(name)
        if key is None:
            return None
        valid = self._valid[key]
        return KeyHolder(valid.version, *key, valid.payload)

    def holders(self) -> list[tuple[str, Key, int]]:
        """Return all decided publications that have a replacing key: (key, publication, version)."""
        return [(name, key, self._valid[key].version) for name, key in self._holders.items()]

    def handed_over(self, key: Key) -> None:
        """Remove a publication from disk, as another connection point has it on its own."""
        valid = self._valid.get(key)
        if valid is not None:
            self._unsave(key, valid)

    def _unsave(self, key: Key, valid: Kept) -> None:
        if valid.saved:
            valid.saved = False
            self._write(RemoveValid(*key))

    def withdraw(self, publisher: str, instances: list[int] | None, sequence: int) -> list[int]:
        """Forget a publisher's publications with this sequence, and never take them again. Return their instances.

        instances: the publisher's instances that are meant; None for all that have published something valid under this
                   sequence.
        """
        if instances is None:
            known = self._instances(publisher)
            instances = [instance for instance in known if (publisher, instance, sequence) in self._valid]
        for instance in instances:
            key = (publisher, instance, sequence)
            self.remove(key)
            self._withdrawn[key] = None
            self._withdrawn.move_to_end(key)
            self._write(SaveWithdrawal(*key))
            if len(self._withdrawn) > WITHDRAWALS_REMEMBERED:
                oldest, _ = self._withdrawn.popitem(last=False)
                self._write(RemoveWithdrawal(*oldest))
        return instances

    def _instances(self, publisher: str) -> list[int]:
        """Return the instances of a publisher; one step for each of them, not for each publication."""
        known: list[int] = []
        after: Key = (publisher, -1, 0)
        while True:
            following: Key | None = next(self._valid.irange(after), None)
            if following is None or following[0] != publisher:
                return known
            known.append(following[1])
            after = (publisher, following[1] + 1, -1)

    def origins(self, prefix: str) -> list[tuple[str, int]]:
        """Return the publishers whose name begins so, with each of their instances; one step for each."""
        found: list[tuple[str, int]] = []
        following: Key | None = next(self._valid.irange((prefix, -1, 0)), None)
        while following is not None and following[0].startswith(prefix):
            found.append(following[:2])
            following = next(self._valid.irange((following[0], following[1] + 1, -1)), None)
        return found

    def remove_all(self, publisher: str, instance: int) -> None:
        """Forget all publications of one instance of a publisher."""
        for key in list(self._valid.irange((publisher, instance, 0), (publisher, instance + 1, -1))):
            self.remove(key)

    def settle(self, publisher: str, instance: int, first: int, last: int) -> bool:
        """Take note that these are settled, and save them; tell whether any of them is kept."""
        kept = False
        for key in self._valid.irange((publisher, instance, first), (publisher, instance, last)):
            kept = True
            valid = self._valid[key]
            if valid.key and not valid.settled:
                valid.saved = False  # it was saved when it was decided
            valid.settled = True
            self._save(key, valid)
        return kept

    def expire(self, now_ms: int) -> int:
        """Forget what is not valid any more, EXPIRED_AT_ONCE at most; return how many."""
        count = 0
        while self._expiring and self._expiring[0][0] <= now_ms and count < EXPIRED_AT_ONCE:
            self.remove(self._expiring[0][1])
            count += 1
        return count

    def entries(self, after: Key | None, now_ms: int) -> Iterator[tuple[Key, Kept]]:
        """Yield what is valid, by key, behind `after`. Nothing may be added or removed meanwhile."""
        keys = self._valid if after is None else self._valid.irange(after, inclusive=(False, False))
        for key in keys:
            valid = self._valid[key]
            if valid.expires_ms is None or valid.expires_ms > now_ms:
                yield key, valid

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
        assert self.bytes == sum(valid.size for valid in self._valid.values())
        expiring = [(valid.expires_ms, key) for key, valid in self._valid.items() if valid.expires_ms is not None]
        assert sorted(expiring) == list(self._expiring)
        assert len(self._withdrawn) <= WITHDRAWALS_REMEMBERED
        assert self._counts == Counter(owner_of(publisher) for publisher, _, _ in self._valid)
        assert not any(key in self._withdrawn for key in self._valid)
        named = {key: valid for key, valid in self._valid.items() if valid.key}
        assert self._holders == {valid.key: key for key, valid in named.items() if valid.decided}
        assert {key for keys in self._undecided.values() for key in keys} == {
            key for key, valid in named.items() if not valid.decided
        }


class ValidSearch:
    """The search for one answer to a question, a step at a time.

    after: the key that was looked at last, or after which the question begins; None for the beginning.
    found: what matches, by key. ended: no publication is left to look at. waits: the next one is undecided.
    cost:  what looking at a publication costs, as a multiple of what it costs with a small filter.
    """

    def __init__(
        self, form: NormalForm, after: Key | None, *, most: int, most_bytes: int, most_looked_at: int, cost: int
    ) -> None:
        self._form = form
        self.cost = cost
        self.after = after
        self._most = most
        self._bytes_left = most_bytes
        self._looks_left = most_looked_at
        self.found: list[ValidPublication] = []
        self.ended = False
        self.waits = False

    @property
    def full(self) -> bool:
        """Whether it is to be sent: nothing more fits, or there is nothing more, or it has taken long."""
        return self.ended or len(self.found) >= self._most or self._bytes_left <= 0 or self._looks_left <= 0

    def step(self, store: ValidPublications, now_ms: int, looks: int) -> int:
        """Look at some publications; return what it cost."""
        count = 0
        self.waits = False
        for key, valid in store.entries(self.after, now_ms):
            if count >= looks or self.full:
                break
            if not valid.decided:
                self.waits = True
                break
            count += 1
            self._looks_left -= 1
            self.after = key
            if normal_matches(self._form, _attributes.decode(valid.payload)):
                self.found.append(outward(key, valid, now_ms))
                self._bytes_left -= len(valid.payload) + len(key[0]) + 24
        else:
            self.ended = True
        return max(count * self.cost, 1)


def _result_kind(publisher: str) -> str:
    """Return whose room a result takes; "" for a client's publication.

    Any subscriber can begin a shared rule, so these must not use up the room of defined conditions, or of clients.
    """
    if not publisher.startswith(PUBLISHER_PREFIX):
        return ""
    return "shared rules" if publisher.startswith(PUBLISHER_PREFIX + SHARED_PREFIX) else "conditions"


def outward(key: Key, valid: Kept, now_ms: int) -> ValidPublication:
    """Return a publication as connection points tell each other of it."""
    left_ms = None if valid.expires_ms is None else max(valid.expires_ms - now_ms, 0)
    return ValidPublication(
        *key, valid.time_us, valid.until_us, left_ms, valid.settled, valid.payload, valid.key, valid.version
    )


def inward(publication: ValidPublication, now_ms: int) -> tuple[Key, Kept]:
    """Return what `outward` has made a message of."""
    one = publication
    expires_ms = None if one.left_ms is None else now_ms + one.left_ms
    kept = Kept(one.time_us, one.until_us, expires_ms, one.settled, one.payload, False, one.key, one.version)
    return (one.publisher, one.instance, one.sequence), kept


def well_formed(payload: bytes, limits: ClientLimits) -> bool:
    """Tell whether the matchers will take the publication: the definition of `index/batch.py`, in Python."""
    try:
        attributes = _attributes.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError):
        return False
    return _named(payload) <= limits.attributes and _sound(attributes, limits)


def _named(payload: bytes) -> int:
    """Return the attributes that the map names, those that it names twice included."""
    first = payload[0]
    if first & 0xF0 == 0x80:
        return first & 0x0F
    return int.from_bytes(payload[1 : 3 if first == 0xDE else 5], "big")


def _sound(attributes: Mapping[str, bool | int | float | str | None], limits: ClientLimits) -> bool:
    for name, value in attributes.items():
        if not 1 <= len(name.encode()) <= limits.name_bytes:
            return False
        if type(value) is float and not math.isfinite(value):
            return False
        if type(value) is str and len(value) * 4 > limits.string_bytes and len(value.encode()) > limits.string_bytes:
            return False
    return True
