"""The durable subscriber through which an uplink takes readings from a Kittiwake broker.

A notification is acknowledged only after the outbox has stored it, together with its position in the durable session.
A notification that is delivered again is recognised by that position.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from cluster.errors import FilterError
from cluster.language import Filter, parse, tree_of_normal
from cluster.language.normal import NormalForm
from cluster.language.tree import all_of
from cluster.uplink.client import ProtocolClient
from cluster.uplink.ends import RECONNECT, Arrival, Source
from cluster.uplink.originals import arrivals_of
from cluster.wire import columns, frames, retention
from cluster.wire.columns import UINT32, UINT64
from cluster.wire.split import is_split

WANTED, SCOPE, WITHDRAWALS, FIRST_FIXED = range(4)
"""The numbers of the subscriptions: what the destination wants, the whole scope, withdrawn keys, and fixed filters."""
TWIN_OFFSET = 1 << 19
"""Is added to a subscription's number for its twin, which is opened only to get the retained values again.

Reopening the subscription itself would discard what the session has queued for it.
"""
REMOVALS = TWIN_OFFSET - 1
"""The number of the subscription to the notices that retained readings were removed (`wire/retention.py`)."""
WINDOW = 1024
"""The most readings that wait in memory to be stored."""
SESSION_S = 30 * 86_400
KEEP_ALIVE_US = 500_000
CONSUMED_US = 1_000_000
"""The least time between two acknowledgements while the window has space. Each one costs the broker a commit."""
OVERHEAD_BYTES = 256
"""About what a broker's flow control counts for a notification, besides its payload."""

_NOTIFIERS = (retention.WITHDRAWALS, retention.REMOVALS)


class _Subscription(NamedTuple):
    filter: str
    wakes: bool = True  # whether it counts as interest, which wakes sleeping sensors


class SubscribingSource(ProtocolClient, Source):
    """Subscribes durably to the readings that are to be forwarded.

    Args:
        scope: The filter that limits what is forwarded at the destination's request, or None if nothing is.
        keeps_all: Take everything in the scope, so that nothing is missing when the destination comes back and wants
            more than before. Sensors still sleep while the destination does not want their readings. Otherwise only
            what the destination wanted when it was last heard is taken.
        also: Filters for readings that are taken in any case.
        expires_s: How long the broker keeps the session while the uplink is away, unless its own limit is lower.

    Raises:
        FilterError: A filter is invalid.
    """

    def __init__(
        self,
        client_id: str,
        scope: str | None = "true",
        *,
        keeps_all: bool = True,
        also: Sequence[str] = (),
        expires_s: int = SESSION_S,
    ) -> None:
        super().__init__(client_id)
        self._scope = None if scope is None else parse(scope)
        self.keeps_all = keeps_all
        self._expires_s = expires_s
        self._desired: dict[int, _Subscription | None] = {
            number: _Subscription(parse(text).text) for number, text in enumerate(also, FIRST_FIXED)
        }
        """The subscriptions by number; None closes one. WANTED stays as it is until the destination is heard."""
        if self._scope is None:
            self._desired[WANTED] = None
        else:
            self._desired[WITHDRAWALS] = _Subscription(retention.WITHDRAWALS_FILTER, wakes=False)
            if keeps_all:
                self._desired[SCOPE] = _Subscription(self._scope.text, wakes=False)
        always = [self._scope] if self._scope is not None and keeps_all else map(parse, also)
        if retained := tuple(atoms for one in always for atoms in one.normal_form):
            text = _within(parse(retention.REMOVALS_FILTER), retained)
            self._desired[REMOVALS] = None if text is None else _Subscription(text, wakes=False)
        self._pending: dict[int, int] = {}
        """The subscription numbers of the unanswered requests."""
        self._refusals: dict[int, str] = {}  # why subscriptions were refused, by number
        self._received = self._consumed = 0
        """The positions up to which this connection has delivered, and acknowledged, notifications."""
        self._window = self._window_bytes = 0  # the broker's limits for unacknowledged notifications; 0 if unknown
        self._unacknowledged = self._unacknowledged_bytes = 0  # what counts against them
        self._uptime_us = self._consumed_us = self._kept_alive_us = 0  # the last tick, acknowledgement and keep-alive

    @property
    def is_current(self) -> bool:
        return self.is_open and not self._pending

    @property
    def needs_stored(self) -> bool:
        return 2 * self._unacknowledged > self._window or 2 * self._unacknowledged_bytes > self._window_bytes

    def want(self, interest: NormalForm | None) -> None:
        if self._scope is None:
            return
        text = None if interest is None else _within(self._scope, interest)
        subscription = None if text is None else _Subscription(text)
        if WANTED not in self._desired or self._desired[WANTED] != subscription:
            self._desired[WANTED] = subscription
            if self.is_open:
                self._request(WANTED, subscription)

    def request_retained(self) -> None:
        self.owes_retained = True
        if self.is_open:
            self._open_twins(self._desired)

    def _open_twins(self, existing: Collection[int]) -> None:
        for number, subscription in self._desired.items():
            if subscription is not None and number in existing and number not in (WANTED, WITHDRAWALS, REMOVALS):
                self._request(TWIN_OFFSET + number, None)
                self._request(TWIN_OFFSET + number, subscription._replace(wakes=False))
        self.owes_retained &= bool(self._pending)  # fulfilled once every request is answered

    def stored(self) -> None:
        self.arrivals.clear()
        is_due = self.needs_stored or self._uptime_us - self._consumed_us >= CONSUMED_US
        if is_due and self._unacknowledged:
            self._consumed_us, self._unacknowledged, self._unacknowledged_bytes = self._uptime_us, 0, 0
            self._consumed = max(self._consumed, self._received)
            self._write(frames.Consumed(self._consumed))

    def tick(self, uptime_us: int) -> None:
        super().tick(uptime_us)
        self._uptime_us = uptime_us
        if self.is_open and self.arrivals and uptime_us - self._kept_alive_us > KEEP_ALIVE_US:
            # While the outbox takes nothing, the broker must block its publishers instead of disconnecting us as slow.
            self._kept_alive_us = uptime_us
            self._write(frames.Settle(b"", b""))

    def disconnected(self) -> None:
        super().disconnected()
        self._pending.clear()
        self._refusals.clear()
        self._received = self._consumed = self._unacknowledged = self._unacknowledged_bytes = 0

    def _hello(self, user: str, password: str) -> frames.Hello:
        # With `reports_handed` and no such reports, restarts never make a reading a dead letter.
        return frames.Hello(
            frames.VERSION,
            self.client_id,
            instance=1,
            receive_window=WINDOW,
            durable=True,
            expires_s=self._expires_s,
            user=user,
            password=password,
            reports_handed=True,
            forwards=True,
            knows_empties=True,
            takes_originals=True,
        )

    def _subscribe_frame(self, request: int, number: int, text: str, *, wakes: bool) -> frames.Subscribe:
        return frames.Subscribe(request, number, text, "block", frames.INITIAL_VALID, wakes=wakes)

    def _request(self, number: int, subscription: _Subscription | None) -> None:
        request = next(self._requests)
        self._pending[request] = number
        if subscription is None:
            self._write(frames.Unsubscribe(request, number))
        else:
            self._write(self._subscribe_frame(request, number, subscription.filter, wakes=subscription.wakes))

    def _handle(self, frame: frames.ServerFrame, uptime_us: int) -> None:
        if isinstance(frame, frames.Notify):
            self._add_readings(frame)
        elif isinstance(frame, frames.Welcome):
            self._resume(frame)
        elif isinstance(frame, frames.Done | frames.Refused) and frame.request in self._pending:
            number = self._pending.pop(frame.request)
            self._refusals.pop(number, None)
            if isinstance(frame, frames.Refused) and number != WITHDRAWALS:  # a restricted role may exclude these
                which = "the subscription to withdrawals" if number == REMOVALS else "a subscription"
                self._refusals[number] = f"{which} was refused: {frame.reason}"
            self.problem = "; ".join(self._refusals.values())
            self.is_subscribed = self.is_subscribed or not self._pending
            self.owes_retained &= bool(self._pending)  # fulfilled once every request is answered
        elif isinstance(frame, frames.Dropped) and frame.reason != "closed":
            self.lost += frame.notifications
        elif isinstance(frame, frames.Bye) and (limit := frames.EXPIRY_LIMIT.fullmatch(frame.reason)):
            self._expires_s, self.closing = int(limit[1]), RECONNECT  # the next login asks for the broker's limit

    def _resume(self, welcome: frames.Welcome) -> None:
        """Reconcile `mark`, which records how far the outbox has stored the session, with the broker's session."""
        session, position = self.mark
        if not welcome.resumed or welcome.session != session:
            self.sessions_lost += self.mark != (0, 0)  # (0, 0) means that there was no session before
            position = 0
        self.sent_before = 0
        if welcome.resumed and welcome.positions is not None:
            # A restored outbox is behind the session and has missed values. A restored broker is behind the mark, and
            # gives its positions to other readings.
            settled, sent = welcome.positions
            if min(settled, sent) > position:
                self.owes_retained = True
            else:
                self.sent_before = sent
            position = min(max(position, settled), sent)
        self.mark = (welcome.session, position)
        self._window, self._window_bytes = welcome.receive_window, welcome.flight_bytes
        self._resubscribe(columns.unpack(UINT32, welcome.held))

    def _resubscribe(self, existing: Collection[int]) -> None:
        """Replace the session's `existing` subscriptions, given by number, with the desired ones."""
        for number in existing:
            if number >= TWIN_OFFSET:  # it may still be delivering retained values
                twin = self._desired.get(number - TWIN_OFFSET)
                self._request(number, twin and twin._replace(wakes=False))
            elif number != WANTED and number not in self._desired:
                self._request(number, None)
        # REMOVALS comes last, so that the readings have priority under a role's limit on subscriptions.
        for number in sorted(self._desired, key=lambda number: (number == REMOVALS, -number)):
            self._request(number, self._desired[number])
        if self.owes_retained:
            self._open_twins(existing)
        self.is_subscribed = self.is_subscribed or not self._pending

    def _add_readings(self, frame: frames.Notify) -> None:
        numbers, offset = columns.unpack(UINT32, frame.numbers), 0
        session, last_position = self.mark
        auxiliary = {WITHDRAWALS, REMOVALS, *[WANTED] * self.keeps_all}
        for publication, run, sequence, matches, position, flags in zip(
            columns.cut(frame.payload, columns.unpack(UINT32, frame.lengths)),
            columns.unpack(UINT32, frame.run),
            columns.unpack(UINT64, frame.sequence),
            columns.unpack(UINT32, frame.matches),
            columns.unpack(UINT64, frame.positions),
            frame.redelivered,
            strict=True,
        ):
            publisher, instance, time_us = frame.runs[run]
            # Skip what matches only the auxiliary subscriptions, unless it is a real withdrawal notice. With
            # `keeps_all`, WANTED is one of them: it only wakes sensors, and SCOPE delivers the readings.
            is_auxiliary = auxiliary.issuperset(numbers[offset : offset + matches]) and publisher not in _NOTIFIERS
            offset += matches
            self._received = position
            # A first delivery is new whatever its position, because the broker may have been restored from a backup.
            if position > last_position or not flags & frames.REDELIVERED:
                last_position = position
                if not is_auxiliary:
                    is_replay = bool(flags & frames.GIVEN)
                    arrival = Arrival(publication, publisher, instance, sequence, time_us, is_replay)
                    if is_split(publication):
                        self.arrivals += arrivals_of(arrival)
                    else:
                        arrival.position = position
                        self.arrivals.append(arrival)
        self.mark = (session, last_position)
        self._unacknowledged += len(frame.redelivered)
        self._unacknowledged_bytes += len(frame.payload) + OVERHEAD_BYTES * len(frame.redelivered)


def _within(scope: Filter, interest: NormalForm) -> str | None:
    """Return the text of `scope and interest`: None if it is never true, and the scope if it is too large."""
    wanted = tree_of_normal(interest)
    if wanted is None:
        return scope.text
    try:
        return Filter.from_tree(wanted if scope.normal_form == ((),) else all_of([scope.tree, wanted])).text
    except FilterError as error:
        return None if error.limit is None else scope.text
