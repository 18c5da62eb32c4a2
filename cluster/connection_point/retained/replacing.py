"""Keeps one retained message per key, such as an MQTT topic, across all publishers and connection points.

Each key is a multi-writer register, after Attiya, Bar-Noy and Dolev (Journal of the ACM 42(1), 1995) and Lynch and
Shvartsman (FTCS 1997). A publication stays at the connection point that accepted it, and the others delete older
versions. All connection points must reply, not just a majority, because a dead one is restarted with its disk.

A *claim* takes a batch of publications through three states. Withdrawing a key is a claim without a publication.

    undecided   FindKeys asks every peer for its publication under each key and the highest version it knows.
                Searches block at an undecided publication.
    decided     The publication has a higher version than any reported, and is on disk. ReplaceRetained makes every peer
                delete lower versions. Peers reply once the deletion is on disk.
    complete    All peers have replied, and the publication can be acknowledged.

A claim asks no peer if its connection is the only writer of its keys (`exclusive_keys.py`). Without peers, a device
that replaces its own message needs no claim at all: the claim would only wait for the disk, as the publisher does.

Why exactly one publication wins, and the right one:

* Versions are unique (a counter and the slot), and only a higher version removes a publication. A delayed claim finds
  the higher version in the replies and removes its own publication.
* If B is published after A was acknowledged, every connection point knows A's version, so B's is higher. Of two
  concurrent publications either may win, but the same one wins everywhere.
* A reconnected publisher may retransmit to a second connection point while the first still processes the same
  publications. The later sequence always wins: an earlier one that finds it is dropped, and a later one with a lower
  version takes a new version.
* The later sequence may be invisible, because it is undecided or another publisher has replaced it. So the earlier
  claim pauses while the later claim is incomplete, and learns of that claim from FindKeys or FoundKeys. It continues if
  the later one is refused or lost in a crash. A claim waits only for a sequence above all of its own, so claims cannot
  deadlock.
* Permission to replace is checked against the FoundKeys replies. If the key is replaced while they are in flight, the
  claim queries again.
* After a crash, decided claims are restored from disk and completed with the same versions. Publishers retransmit the
  undecided publications. After a recovery or a membership change, all pending requests are sent again.
* A departing connection point hands over its publications once its own claims are complete. The receiver claims them
  with their existing versions, and keeps only those that the source still has, so a replaced one cannot reappear.
* A claim can reach the receiver before the handover does, and the source after the receiver's check. A source that
  deletes a publication therefore has the claim repeat its ReplaceRetained, which then finds the receiver's copy.

Subscribers may still receive live publications from different publishers in different orders.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from cluster.connection_point.retained.exclusive_keys import ExclusiveKeys
from cluster.connection_point.retained.store import EntryId, RetainedEntry, RetainedStore, id_of, precedes
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import AboutRetained, FindKeys, FoundKeys, KeyHolder, ReplacedRetained, ReplaceRetained

SLOT_BITS = 11
"""A version is a counter, followed by this many bits for the slot of the connection point."""
CLAIMED_AT_ONCE = 256  # keys per claim after a restart
POLL_MS = 1_000  # the interval at which a paused claim asks its peers again
RETRIES_MAX = 3
"""The maximum number of retries when a retained message changes while it is being replaced."""
NOBODY: EntryId = ("", 0, 0)
"""The placeholder publication id used when a key's retained message is withdrawn rather than replaced."""

Permits = Callable[[KeyHolder], bool]
"""Returns whether a publisher may replace or withdraw this retained message."""
Deny = Callable[[int, str], None]
"""Called with the sequence and the reason when a publication may not replace the retained one under its key."""
Fits = Callable[[EntryId, list[KeyHolder]], bool]
"""Returns whether a new publication is within the limits, given the retained messages that it would replace."""


@dataclass(slots=True)
class KeyClaim:
    """An attempt to replace the retained messages under a set of keys, at all connection points."""

    number: int
    keys: dict[str, EntryId]  # by replacing key, the new publication's id: (publisher, instance, sequence)
    source: int | None = None
    """The slot of the connection point that is handing these publications over; None if they are newly published."""
    permits: Permits | None = None
    deny: Deny | None = None
    done: Callable[[], None] | None = None  # only for a withdrawal
    fits: Fits | None = None
    connection: int | None = None  # the publisher's, if the keys may become exclusive to it
    query: int = 0
    """The id of the pending request; 0 before the first request and during a disk write."""
    asked_ms: int = 0
    unanswered: set[int] = field(default_factory=set)  # the slots that have yet to answer that request
    peer_holders: dict[str, list[tuple[int, KeyHolder]]] = field(default_factory=dict)
    """By key: (slot, publication) of the retained messages that other connection points have reported."""
    versions: dict[str, int] = field(default_factory=dict)
    """The version assigned to each key's new publication; empty until all connection points have replied."""
    writing: int = 0
    """The number of disk writes that must finish before the peers are asked to delete older versions."""
    must_recheck: bool = False
    """Whether a peer has replaced one of the publications meanwhile, so that permissions must be checked again."""
    retries: int = 0  # how often `must_recheck` has restarted it
    contested: set[str] = field(default_factory=set)
    """The keys for which the same publisher has a newer publication pending at another connection point."""
    is_paused: bool = False
    """Whether the claim polls its peers until one has stored the newer publication for a contested key."""
    must_repeat: bool = False
    """Whether a peer has deleted a publication that it may have handed over, so that all peers are asked again."""

    @property
    def is_decided(self) -> bool:
        return bool(self.versions)


class Replacing:
    """Runs one connection point's attempts to replace retained messages (claims), and answers those of its peers.

    Args:
        number: Returns ascending request ids that no earlier incarnation has used.
        send: Sends a message to the given slots.
        send_written: Sends a message to one slot once all earlier writes are on disk.
        when_written: Runs a callback once all earlier writes are on disk.
    """

    def __init__(
        self,
        slot: int,
        store: RetainedStore,
        number: Callable[[], int],
        send: Callable[[list[int], AboutRetained], None],
        send_written: Callable[[int, AboutRetained], None],
        when_written: Callable[[Callable[[], None]], None],
    ) -> None:
        self._slot = slot
        self._store = store
        self._number = number
        self._send = send
        self._send_written = send_written
        self._when_written = when_written
        self._others: tuple[int, ...] = ()
        self._version_counter = 0  # the counter of the highest version seen
        self._claims: dict[int, KeyClaim] = {}  # incomplete claims, in ascending order of number
        self._queries: dict[int, KeyClaim] = {}  # by the id of the pending request
        self._restricted: dict[str, set[int]] = {}  # by key, the undecided claims that need a permission check
        # By (key, publisher, instance), the numbers of the incomplete claims, except handovers.
        self._pending: dict[tuple[str, str, int], set[int]] = {}
        self._callbacks: dict[int, list[Callable[[], None]]] = {}  # by the number of the claim they wait for
        self._exclusive = ExclusiveKeys()
        self.now_ms = 0
        self.last = 0  # the number of the latest claim
        self.has_handed_over = False
        """Whether this process has ever sent its retained messages to a peer."""
        self.withdrawals = 0  # the number of incomplete claims that withdraw a key
        self.is_watched = False
        """Whether an uplink has asked for removal notices, here or at a peer that has answered a withdrawal or a claim.

        It is never reset, because a needless notice does no harm. A cluster without uplinks publishes none.
        """

    def watch(self) -> None:
        self.is_watched = True

    def __len__(self) -> int:
        return len(self._claims)

    @property
    def floor(self) -> int:
        """A lower bound on the versions of this connection point's unfinished replacements of retained messages."""
        if not self._claims:
            return (self._version_counter + 1) << SLOT_BITS
        pending = [version for claim in self._claims.values() for version in claim.versions.values()]
        return min(pending, default=(self._version_counter + 1) << SLOT_BITS)

    def claim(
        self,
        keys: dict[str, EntryId],
        *,
        source: int | None = None,
        permits: Permits | None = None,
        deny: Deny | None = None,
        done: Callable[[], None] | None = None,
        fits: Fits | None = None,
        connection: int | None = None,
    ) -> int:
        """Start replacing the retained messages under these keys; return the claim's number for `when`.

        Args:
            done: Called when the claim is complete, even after a recovery.
        """
        number = self.last = self._number()
        claim = KeyClaim(number, keys, source, permits, deny, done, fits, connection if self._others else None)
        self._add(claim)
        self.withdrawals += done is not None  # only withdrawals have `done`
        for key in keys if permits is not None else ():
            self._restricted.setdefault(key, set()).add(number)
        self._find(claim)
        return number

    def overwrite(self, entry_id: EntryId, entry: RetainedEntry) -> bool:
        """Replace a publisher's own message without a claim, if nobody else is concerned. Return whether it did."""
        if self._others or entry.key in self._exclusive.claimed or not self._store.may_overwrite(entry_id, entry):
            return False
        self._store.overwrite(entry_id, entry, self._next_version())
        return True

    def restore(self) -> None:
        """Repeat the replacement for all restored keys, because any of them may have been incomplete at the crash."""
        holders = self._store.holders()
        for first in range(0, len(holders), CLAIMED_AT_ONCE):
            batch = holders[first : first + CLAIMED_AT_ONCE]
            number = self._number()
            claim = KeyClaim(number, {key: entry_id for key, entry_id, _ in batch})
            self._add(claim)
            claim.versions = {key: version for key, _, version in batch}
            self._observe_version(max(claim.versions.values()))

    def is_complete(self, number: int) -> bool:
        """Return whether all claims up to this number are complete."""
        return not self._claims or number < next(iter(self._claims))

    def when(self, number: int, action: Callable[[], None]) -> None:
        """Call the action when all claims up to this number are complete, unless a recovery begins first."""
        if self.is_complete(number):
            action()
        else:
            self._callbacks.setdefault(number, []).append(action)

    def drop_callbacks(self) -> None:
        """Discard the pending callbacks at the start of a recovery, which retransmits their requests."""
        self._callbacks.clear()

    def restart_queries(self, others: Iterable[int]) -> None:
        """Set the peers, and resend the current request of every incomplete claim."""
        self._others = tuple(others)
        self._exclusive.revoke_all()
        for claim in list(self._claims.values()):
            if not claim.is_decided:
                self._find(claim)
            elif not claim.writing:
                self._replace(claim)

    def tick(self, now_ms: int) -> None:
        """Retry the paused claims."""
        self.now_ms = now_ms
        if not self._claims:
            return
        for claim in [claim for claim in self._claims.values() if claim.is_paused]:
            if now_ms - claim.asked_ms >= POLL_MS or not self._is_blocked(claim):
                self._find(claim)

    def deadline_ms(self) -> Deadline:
        return soon_if(self._claims)

    def _add(self, claim: KeyClaim) -> None:
        self._claims[claim.number] = claim
        self._exclusive.begin(claim.keys, claim.connection)
        for origin in _origins(claim):
            self._pending.setdefault(origin, set()).add(claim.number)

    def _find(self, claim: KeyClaim) -> None:
        """Start or restart a claim's first phase, which asks all peers for their versions of its keys."""
        claim.peer_holders = {}
        claim.must_recheck = claim.is_paused = False
        claim.contested.clear()
        if not self._start_request(claim):
            self._decide(claim)

    def _replace(self, claim: KeyClaim) -> None:
        """Start a claim's second phase, in which peers delete older versions. The new ones must be on disk."""
        claim.must_repeat = False
        if not self._start_request(claim):
            self._complete(claim)

    def _start_request(self, claim: KeyClaim) -> bool:
        """Send a claim's current request to all peers under a new id; return False if none needs it."""
        self._queries.pop(claim.query, None)
        claim.query = self._number()
        claim.unanswered = set(() if self._exclusive.belong_to(claim.keys, claim.connection) else self._others)
        if claim.unanswered:
            self._queries[claim.query] = claim
            self._ask(claim)
        return bool(claim.unanswered)

    def _ask(self, claim: KeyClaim) -> None:
        claim.asked_ms = self.now_ms
        if claim.is_decided:
            claims = [(key, version, *claim.keys[key]) for key, version in claim.versions.items()]
            self._send(sorted(claim.unanswered), ReplaceRetained(claim.query, claims))
        else:
            ids = list(claim.keys.values()) if claim.source is None else []
            request = FindKeys(claim.query, list(claim.keys), claim.permits is not None, ids)
            self._send(sorted(claim.unanswered), request)

    def _decide(self, claim: KeyClaim) -> None:
        """Assign versions once all peers have replied, and remove the publications that lost or were refused."""
        if self._is_blocked(claim):
            claim.is_paused, claim.asked_ms = True, self.now_ms
            return
        if claim.must_recheck and claim.retries < RETRIES_MAX:
            claim.retries += 1
            self._find(claim)
            return
        for key in claim.keys if claim.permits is not None else ():
            self._restricted[key].discard(claim.number)
            if not self._restricted[key]:
                del self._restricted[key]
        for key, entry_id in claim.keys.items():
            if entry_id in self._store.superseded:  # a later publication of the same publisher has superseded it
                self._store.superseded.remove(entry_id)
                continue
            version = self._grant_version(claim, key, entry_id)
            if not version:
                if self._store.is_undecided(entry_id):
                    self._store.remove(entry_id)
                continue
            claim.versions[key] = version
            if self._store.is_undecided(entry_id):
                self._store.decide(entry_id, version)
            else:
                # The publication is absent, withdrawn or expired, but it still removes older versions.
                self._store.remove_replaced(key, version, entry_id)
        if claim.versions:
            self._write(claim)
        else:  # all of its publications have lost or were refused
            self._complete(claim)

    def _is_blocked(self, claim: KeyClaim) -> bool:
        """Return whether a later publication of the same publisher is pending at a peer, with its outcome unknown."""
        return not all(self._is_superseded(claim, key) for key in claim.contested)

    def _is_superseded(self, claim: KeyClaim, key: str) -> bool:
        """Return whether the same publisher is known to have retained a newer publication under this key."""
        entry_id = claim.keys[key]
        found = claim.peer_holders.get(key, ())
        return entry_id in self._store.superseded or any(precedes(entry_id, id_of(one)) for _, one in found)

    def _grant_version(self, claim: KeyClaim, key: str, entry_id: EntryId) -> int:
        """Return a publication's version, or 0 if it must be dropped. `deny` and `fits` report a refusal."""
        holders = claim.peer_holders.get(key, [])
        local = self._store.holder(key)
        if local is not None:
            holders = [*holders, (self._slot, local)]
        if claim.source is not None:
            version = self._store.version(entry_id)  # 0 if it has been removed
            # A publication that was handed over is kept only if its source, unless that has left, still has it.
            is_at_source = any(slot == claim.source and one.version == version for slot, one in holders)
            is_current = is_at_source or claim.source not in self._others
            return version if is_current and all(one.version <= version for _, one in holders) else 0
        if any(precedes(entry_id, id_of(one)) for _, one in holders):
            return 0
        if claim.permits is not None and not all(claim.permits(one) for _, one in holders):
            if claim.deny is not None:
                claim.deny(entry_id[2], f"this user may not replace what is valid under the key {key!r}")
            return 0
        if claim.fits is not None and not claim.fits(entry_id, [one for _, one in holders]):
            return 0
        return self._next_version()

    def _next_version(self) -> int:
        self._version_counter += 1
        return self._version_counter << SLOT_BITS | self._slot

    def _write(self, claim: KeyClaim) -> None:
        """Ask the peers to delete older versions, once the claim's new versions are on disk."""
        self._queries.pop(claim.query, None)
        claim.query, claim.unanswered = 0, set()
        claim.writing += 1
        self._when_written(partial(self._written, claim))

    def _written(self, claim: KeyClaim) -> None:
        claim.writing -= 1
        if not claim.writing:
            self._replace(claim)

    def _complete(self, claim: KeyClaim) -> None:
        self._queries.pop(claim.query, None)
        del self._claims[claim.number]
        self._exclusive.complete(claim.keys, claim.versions, claim.connection, len(self._store))
        for key, version in claim.versions.items():  # an older publication may have been handed over meanwhile
            self._store.remove_replaced(key, version, claim.keys[key])
        for origin in _origins(claim):
            self._pending[origin].remove(claim.number)
            if not self._pending[origin]:
                del self._pending[origin]
        if claim.done is not None:
            self.withdrawals -= 1
            claim.done()
        first = next(iter(self._claims), None)
        for number in sorted(self._callbacks):
            if first is not None and number >= first:
                break
            for action in self._callbacks.pop(number):
                action()

    def received(self, sender: int, content: FindKeys | FoundKeys | ReplaceRetained | ReplacedRetained) -> None:
        """Handle a request or reply from another connection point."""
        match content:
            case FindKeys(query, keys, payloads, ids):
                holders = [(key, holder) for key in keys if (holder := self._store.holder(key)) is not None]
                # Only a claim that checks permissions needs the payloads.
                if not payloads:
                    holders = [(key, msgspec.structs.replace(holder, payload=b"")) for key, holder in holders]
                contested = self._contest(keys, ids) if ids else []
                highest = self._version_counter << SLOT_BITS
                self._exclusive.revoke(keys)
                claimed = [key for key in keys if key in self._exclusive.claimed]
                self._send([sender], FoundKeys(query, highest, holders, contested, self.is_watched, claimed))
            case FoundKeys(query, version, holders, contested, is_watched, claimed):
                # A holder may outlast this claim: a peer keeps its copy of a publication that was retransmitted here.
                self._exclusive.revoke([*claimed, *(key for key, _ in holders)])
                self.is_watched |= is_watched
                # Even a stale reply counts, because the next version assigned here must exceed all that the peer knows.
                self._observe_version(version)
                claim = self._record_reply(query, sender)
                if claim is not None:
                    claim.contested.update(contested)
                    for key, holder in holders:
                        claim.peer_holders.setdefault(key, []).append((sender, holder))
                    if not claim.unanswered:
                        self._decide(claim)
            case ReplaceRetained(query, claims):
                self._delete_replaced(sender, query, claims)
            case ReplacedRetained(query, higher, may_have_copy):
                claim = self._record_reply(query, sender)
                if claim is not None:
                    claim.must_repeat |= may_have_copy
                    for key, holder in higher:
                        self._on_newer_version(claim, key, holder)
                    # A raised version clears `query`. The second phase then starts again once that version is on disk.
                    if claim.query and not claim.unanswered:
                        (self._replace if claim.must_repeat else self._complete)(claim)

    def _delete_replaced(self, sender: int, query: int, claims: Iterable[tuple[str, int, str, int, int]]) -> None:
        """Delete the local publications that a peer's claim replaces, and reply with those that are newer."""
        higher, count = [], len(self._store)
        for key, version, publisher, instance, sequence in claims:
            self._observe_version(version)
            # These local claims may be about to check permissions against the publication that is replaced
            # here, so they must query again.
            for number in self._restricted.get(key, ()):
                self._claims[number].must_recheck = True
            holder = self._resolve_conflict(key, version, (publisher, instance, sequence))
            if holder is not None:
                higher.append((key, msgspec.structs.replace(holder, payload=b"")))
        # A publication that was just deleted may live on at the receiver of a handover. The sender then repeats
        # its request, to reach that copy.
        may_have_copy = self.has_handed_over and len(self._store) < count
        # If the reply preceded the write, a crash could restore a publication whose replacement is acknowledged.
        self._send_written(sender, ReplacedRetained(query, higher, may_have_copy))

    def _contest(self, keys: list[str], ids: list[EntryId]) -> list[str]:
        """Detect conflicts when one publisher is replacing the same keys both here and at a peer.

        Mark the earlier undecided local claims as contested, and return the keys for which a local claim is later.
        """
        last = _last_sequence(ids)
        contested = []
        for key, (publisher, instance, sequence) in zip(keys, ids, strict=True):
            claims = [self._claims[number] for number in self._pending.get((key, publisher, instance), ())]
            if any(claim.keys[key][2] > last for claim in claims):
                contested.append(key)
            for claim in claims:
                if not claim.is_decided and sequence > _last_sequence(claim.keys.values()):
                    claim.contested.add(key)
        return contested

    def _observe_version(self, version: int) -> None:
        self._version_counter = max(self._version_counter, version >> SLOT_BITS)

    def _record_reply(self, query: int, sender: int) -> KeyClaim | None:
        """Record a peer's reply, and return the claim that it belongs to; None if it is stale or a duplicate."""
        claim = self._queries.get(query)
        if claim is None or sender not in claim.unanswered:
            return None
        claim.unanswered.discard(sender)
        return claim

    def _resolve_conflict(self, key: str, version: int, entry_id: EntryId) -> KeyHolder | None:
        """Delete the key's local publication if a peer's supersedes it. Return the local one if it is newer."""
        holder = self._store.holder(key)
        if holder is not None and holder.version < version and precedes(entry_id, id_of(holder)):
            # The same publisher sent the local publication later, so the local one needs the higher version.
            for claim in self._claims.values():
                if claim.keys.get(key) == id_of(holder) and key in claim.versions:
                    self._raise_version(claim, key)
        self._store.remove_replaced(key, version, entry_id)
        holder = self._store.holder(key)
        return holder if holder is not None and holder.version > version else None

    def _on_newer_version(self, claim: KeyClaim, key: str, holder: KeyHolder) -> None:
        """Handle a peer's reply that it holds a newer version for the key.

        Normally the local publication is deleted. If the same publisher sent the local one later, it gets a higher
        version instead.
        """
        self._observe_version(holder.version)
        entry_id, version = claim.keys[key], claim.versions[key]
        if version > holder.version or self._store.version(entry_id) != version:
            return
        if precedes(id_of(holder), entry_id):
            self._raise_version(claim, key)
        else:
            self._store.remove(entry_id)

    def _raise_version(self, claim: KeyClaim, key: str) -> None:
        """Give the key's publication a version above all known ones, and ask the peers again to delete older ones."""
        claim.versions[key] = self._next_version()
        self._store.decide(claim.keys[key], claim.versions[key])
        self._write(claim)


def _origins(claim: KeyClaim) -> list[tuple[str, str, int]]:
    """Return (key, publisher, instance) for each publication of a claim, or nothing for a handover."""
    if claim.source is not None:
        return []
    return [(key, publisher, instance) for key, (publisher, instance, _) in claim.keys.items()]


def _last_sequence(ids: Iterable[EntryId]) -> int:
    return max(sequence for _, _, sequence in ids)
