"""Waits until the sources that a subscription wants have stopped sleeping (AwaitSources).

The subscriber's connection point asks all connection points. Each of them first syncs, so that the answers for its
sources include the subscription. It then waits for each source that fits to confirm its interest, or for its lease to
end. Last, it waits for the leases of the *lost* sources that fit: those whose connection or connection point has gone
while they slept, and which may not have noticed. A lost source that announces itself again is no longer waited for.
A source *fits* if the subscription could match a reading that the source has announced. Its *lease* is how long it may
sleep without hearing from the broker. A *sync* is a round trip to all connection points (`peers.py`).
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from cluster.conditions.definition import shared_name
from cluster.connection_point.interest.known_sources import KnownSource, KnownSources
from cluster.connection_point.interest.own_sources import OwnSource, OwnSources
from cluster.connection_point.interest.peers import Peers
from cluster.connection_point.interest.wishes import Wish, decoded, wakes
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.interest.answers import WANTS_ALL
from cluster.messages.interest import AnnouncedSource, AskAwake, SourcesAwake
from cluster.wire.frames import LEASE_MS_MAX, AwaitSources, Done, Refused

WAITS_MAX = 1000
"""The maximum number of pending AwaitSources requests at one connection point."""
WAITS_PER_CLIENT = 100
LOST_MAX = 50_000
"""Beyond this many lost sources, every request waits for the leases of the further ones, whether they fit or not."""
WAIT = 0  # yielded instead of a cost, to pause until the next tick
CHECKS_PER_TICK = 400
"""How many conjunctions are compared with sources per tick, which takes about 5 ms."""


@dataclass(slots=True)
class _Request:
    session: Session
    request: int
    message: AskAwake
    end_ms: int
    missing: set[int]
    """The connection points that have not replied."""


@dataclass(slots=True, eq=False)
class _Lost:
    source: KnownSource
    end_ms: int | None = None
    """When the source's lease expires; None until the next tick."""


class Awake:
    def __init__(self, clock: Clock, out: Output, peers: Peers, own: OwnSources, known: KnownSources) -> None:
        self._clock = clock
        self._out = out
        self._peers = peers
        self._own = own  # the sources that are connected here
        self._known = known  # the sources of the whole cluster
        self._last_token = 0
        # this connection point's own requests, by the token that replies repeat
        self._requests: dict[int, _Request] = {}
        self._waits: dict[tuple[int, int], tuple[Iterator[int], int]] = {}
        """For each (slot, token) that has asked: the steps of `_wait`, and when to give up."""
        self._lost: dict[str, list[_Lost]] = {}
        """The lost sources by client id."""
        self._newly_lost: list[_Lost] = []
        self._lost_count = 0  # the sources in `_lost`
        self._overflow_until_ms = 0  # when the last lease of the sources beyond LOST_MAX ends

    @property
    def is_idle(self) -> bool:
        return not (self._requests or self._waits or self._lost or self._newly_lost)

    # The subscriber's side ----------------------------------------------------------------------------------------

    def request(self, session: Session, frame: AwaitSources) -> None:
        held = session.subscriptions.held.get(frame.number)
        pending = sum(one.session is session for one in self._requests.values())
        if held is None or held.normal_form is None:
            self._refuse(session, frame.request, "closed", f"subscription {frame.number} is not open")
        elif not wakes(session, frame.number):
            self._refuse(session, frame.request, "wakes", f"subscription {frame.number} wakes no sources")
        elif pending >= WAITS_PER_CLIENT or len(self._requests) >= WAITS_MAX:
            reason = f"{WAITS_PER_CLIENT} subscriptions of a client, and {WAITS_MAX:,} in all, may wait for sources"
            self._refuse(session, frame.request, "too_many", reason)
        else:
            # A shared rule's filter is elsewhere, so its subscriber waits for all sources.
            form = WANTS_ALL if shared_name(held.normal_form) else held.normal_form
            timeout_ms = min(frame.timeout_ms, 2 * LEASE_MS_MAX)
            message = AskAwake(0, form, session.client_id, timeout_ms)  # `_ask` fills in the token
            self._ask(_Request(session, frame.request, message, self._clock.now_ms + timeout_ms, set()))

    def _ask(self, request: _Request) -> None:
        self._last_token += 1
        self._requests[self._last_token], request.missing = request, set(self._peers.slots)
        self._peers.send_all(replace(request.message, token=self._last_token))

    def _refuse(self, session: Session, request: int, code: str, reason: str) -> None:
        self._out.write(session, Refused(request, code, reason, None, None))

    def cancel(self, session: Session) -> None:
        """Drop the requests of a client that has disconnected."""
        for token in [token for token, one in self._requests.items() if one.session is session]:
            self._drop(token)

    def _drop(self, token: int) -> _Request:
        request = self._requests.pop(token)
        for slot in sorted(request.missing.intersection(self._peers.slots)):
            self._peers.send(slot, AskAwake(token, b"", "", 0))  # a timeout of 0 cancels the wait
        return request

    def left(self, slot: int) -> None:
        """Ask again for the requests that a connection point did not answer, since its sources are now lost."""
        self._waits = {(asker, token): wait for (asker, token), wait in self._waits.items() if asker != slot}
        for token in [token for token, one in self._requests.items() if slot in one.missing]:
            self._ask(self._drop(token))

    def received(self, sender: int, message: AskAwake | SourcesAwake) -> None:
        if isinstance(message, AskAwake):
            self._waits.pop((sender, message.token), None)
            if message.timeout_ms > 0:
                self._waits[sender, message.token] = self._wait(message), self._clock.now_ms + message.timeout_ms
        elif (request := self._requests.get(message.token)) is not None:
            request.missing.discard(sender)
            if not request.missing:
                del self._requests[message.token]
                self._out.write(request.session, Done(request.request))

    # The sources' side --------------------------------------------------------------------------------------------

    def lose(self, sources: list[KnownSource]) -> None:
        """Record sources that may follow their last interest until their lease is over."""
        for source in sources:
            client_id = source.announced.client_id
            others = self._known.by_client.get(client_id, {}).values()
            if source.announced.lease_ms and not any(_supersedes(one.announced, source.announced) for one in others):
                self._newly_lost.append(lost := _Lost(source))
                if self._lost_count < LOST_MAX:
                    self._lost_count += 1
                    self._lost.setdefault(client_id, []).append(lost)

    def end_superseded_leases(self, announced: AnnouncedSource) -> None:
        """End the leases of a client's lost sources, because the client has announced one on a later connection."""
        for lost in self._lost.pop(announced.client_id, ()):
            if _supersedes(announced, lost.source.announced):
                self._lost_count -= 1
                lost.end_ms = 0  # a time in the past, which releases the waits for this source
            else:
                self._lost.setdefault(announced.client_id, []).append(lost)

    def tick(self, *, is_new_second: bool) -> None:
        now_ms = self._clock.now_ms
        for lost in self._newly_lost:
            if lost.end_ms is None:
                lost.end_ms = now_ms + lost.source.announced.lease_ms
            if self._lost_count >= LOST_MAX:
                self._overflow_until_ms = max(self._overflow_until_ms, lost.end_ms)
        self._newly_lost.clear()
        if is_new_second:
            left = {key: [one for one in group if not self._is_past(one.end_ms)] for key, group in self._lost.items()}
            self._lost = {key: group for key, group in left.items() if group}
            self._lost_count = sum(map(len, self._lost.values()))
        for token in [token for token, one in self._requests.items() if one.end_ms <= now_ms]:
            request = self._drop(token)
            self._refuse(request.session, request.request, "timeout", "some sources may still be asleep")
        self._advance()

    def deadline_ms(self) -> Deadline:
        if self._waits or self._newly_lost:  # each tick advances the checks of the sources
            return SOON
        return min((one.end_ms for one in self._requests.values()), default=NO_DEADLINE)

    def _advance(self) -> None:
        """Let the waits make progress in turn, and reply for those that are over."""
        checks = CHECKS_PER_TICK
        for key in list(self._waits):
            if checks <= 0:
                break
            steps, end_ms = self._waits.pop(key)
            for cost in steps:
                checks -= cost
                if cost == WAIT or checks <= 0:
                    if end_ms > self._clock.now_ms:
                        self._waits[key] = steps, end_ms
                    break
            else:  # `_wait` has ended
                slot, token = key
                self._peers.send(slot, SourcesAwake(token))

    def _wait(self, message: AskAwake) -> Iterator[int]:
        """Yield WAIT, or the number of checks that a step has made. End once no source that fits is asleep."""
        sync = self._peers.sync()
        while self._peers.synced < sync or self._own.changed:
            yield WAIT
        wish, form = Wish(message.form, Counter([message.client_id])), decoded(message.form)

        def fits(source: OwnSource | KnownSource) -> bool:
            return wish.counts_for(source.announced) and any(map(source.announcement.overlaps, form))

        # Each widening of a source's interest is a *round*, which the source confirms (`own_sources.py`).
        unconfirmed = [(one, one.round) for one in self._own.by_id.values() if one.is_delayed or one.heard < one.round]
        yield 1 + len(self._own.by_id) // 200  # scanning 200 sources counts as one check
        for source, round in unconfirmed:
            needed = round + 1 if source.is_delayed else source.round  # a delayed widening has no round yet
            if not self._is_up_to_date(source, needed):
                is_awaited = fits(source)
                yield len(form)
                while is_awaited and not self._is_up_to_date(source, needed):
                    yield WAIT
        yield WAIT  # a source that was lost meanwhile is recorded by the next tick
        for lost in [one for sources in self._lost.values() for one in sources]:
            is_awaited = not self._is_past(lost.end_ms) and fits(lost.source)
            yield len(form)
            while is_awaited and not self._is_past(lost.end_ms):
                yield WAIT
        while not self._is_past(self._overflow_until_ms):
            yield WAIT

    def _is_up_to_date(self, source: OwnSource, round: int) -> bool:
        """Return whether a source needs no more waiting: it has confirmed, was withdrawn, or its lease has ended."""
        if source.heard >= round or source.announced.id not in self._own.by_id:
            return True
        return not source.is_delayed and (source.heard == source.round or self._is_past(source.lease_end_ms))

    def _is_past(self, time_ms: int | None) -> bool:
        return time_ms is not None and time_ms <= self._clock.now_ms


def _supersedes(new: AnnouncedSource, old: AnnouncedSource) -> bool:
    """Return whether an announcement shows that its client no longer follows the interest in an older one."""
    return new.instance != old.instance or new.generation > old.generation
