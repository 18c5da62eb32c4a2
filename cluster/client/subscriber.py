"""What a client offers to subscribers, and what it does with the notifications that come.

Cancelling any call is safe: a subscription that nobody holds is closed at the broker again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from cluster.client.attributes import Value
from cluster.client.channel import Channel, copy_error
from cluster.client.filters import filter_text, has_names, has_shared_rule, split_rule
from cluster.client.inbox import Inbox
from cluster.client.notices import Notices
from cluster.client.requests import Request
from cluster.client.signatures import with_rule_keywords
from cluster.client.streams import Initial, Notifications, Policy, Stream, Subscription, SubscriptionGroup, check_fit
from cluster.errors import ConnectionLostError, KittiwakeError, RefusedError
from cluster.wire.frames import Welcome

if TYPE_CHECKING:
    from cluster.language import Fit
    from cluster.language.filter import FilterLike

HELD_S = 5.0
"""So long after a program has opened its last subscription, the ones that an earlier program has left are closed (with
held="close"), or the log says that nobody reads them."""
REPORT_S = 0.1
"""What an application has read is reported at least this often, however little it is: so the broker can tell a slow
reader from one that has stopped."""


class SubscribingClient:
    """Opens subscriptions, hands their notifications to their streams, and reports what was read.

    closes_held: what an earlier program has left of a durable session, and this one does not open, is closed.
    """

    def __init__(self, channel: Channel, notices: Notices, *, closes_held: bool) -> None:
        self._channel = channel
        self._protocol = channel.protocol
        self._notices = notices
        self._streams: dict[Inbox, Stream] = {}
        self._closes_held = closes_held
        self._held_handle: asyncio.TimerHandle | None = None
        self._report_handle: asyncio.TimerHandle | None = None

    @with_rule_keywords
    async def subscribe(
        self, filter: FilterLike = "true", *, policy: Policy = "block", initial: Initial = "none", **rule: Any
    ) -> Subscription:
        """Open a subscription; everything published after this returns is matched.

        filter: text, JSON form, or Python expression; without one, every reading. In text, `$name` stands for a
                value of the client's context: see `set_context`.
        initial: "valid" to be given first what was published with `valid_for` and is valid now, each publication once,
                each publisher's in its order; then what comes live. `Notification.initial` tells the one from the
                other. After a lost connection it is given what is valid then, without what it has had.
        policy: what the broker does when this client does not keep up. It holds a queue for each client, of
                `flow.queue_messages` and `flow.queue_bytes`, for what has no place in the receive window.
                "block"                      slows the publishers down
                "drop_oldest"                when the queue is full, gives up what has waited longest
                "drop_newest"                when the queue is full, gives up what comes
                "latest_per_key(attribute)"  keeps only the newest that waits for each value of the attribute, and if
                                             the queue is full all the same, gives up what has waited longest
                "disconnect"                 when the queue is full, ends the connection; the client reconnects and
                                             has missed what came in between: see `disconnections`
                What is given up is counted in `dropped`. Where several subscriptions match, the strictest policy
                decides; they are, ascending, latest_per_key, drop_oldest, drop_newest, block, disconnect.
        rule:   what is told, in place of each reading that matches; `docs/reference/rules.md` has examples. One of
                when=      a condition begins or ends, for each station: until, lasting, ended_for, silent, per
                silent=    nothing has come for so long, or something comes again: expect, per
                top=       it is among the first ones of a time: by, within, distinct, per
                at_most=   the first ones of each period: within, per
                every=     once in each period what came: latest, urgent
                only=      what differs from what was told before, for instance: per
                show=      means, sums, counts: within, every, per
                With shared=True all subscribers of this filter and rule share one state, and get its present results
                first; see `docs/reference/conditions.md`.
                In a durable session a rule's state outlives connections, programs and crashes. In any other a lost
                connection ends it: then comes a notification whose `what` is "restarted".
        Of a durable session, a subscription in `held` with this filter and policy is taken up in place of a new one; it
        knows "block" and "drop_oldest" only.
        Raises: FilterError, PolicyError, RefusedError, ConnectionLostError. Cancelled, it leaves no subscription
                behind.
        """
        text = filter_text(filter, rule)
        subscription = Subscription(self._channel, self._streams, policy)
        await self._open(subscription, [text], policy, initial)
        return subscription

    @property
    def context(self) -> Mapping[str, Value]:
        """The values of `$names` that are in force; in a durable session also those that an earlier program has set."""
        return MappingProxyType(self._protocol.requests.context)

    async def set_context(self, values: Mapping[str, Value] | None = None, /, **named: Value) -> None:
        """Set values of `$names` for all of this client's subscriptions in one step: `set_context(lat=40.4, limit=50)`.

        Names that are left out keep their values; None removes one. A comparison with a name that has no value is
        unknown, so it does not match. Everything published after this returns is judged by the new values. A
        subscription with initial="valid" is also given the valid publications that match only with the new values.
        Cancelling this leaves open whether the change happens; `context` says it once the broker has answered.

        Raises: FilterError, and nothing changes, for a bad name, a context over 2 kB, or a value that does not fit an
                open filter, such as a latitude of 91; RefusedError where the cluster is too old; ConnectionLostError.
        """
        from cluster.language.context import changed_context

        given = {**(values or {}), **named}
        checked = changed_context({}, given)
        self._channel.check_open()
        if self._protocol.welcome is not None and self._protocol.welcome.context is None:
            raise RefusedError("this cluster is too old for set_context", code="unknown")
        await self._channel.call(self._protocol.requests.set_context({name: checked.get(name) for name in given}))

    async def take_up(self, id: int) -> Subscription:
        """Return the subscription of a durable session that an earlier program has opened; see `held`.

        Raises: RefusedError where none of this id is held; ConnectionLostError.
        """
        self._channel.check_open()
        held = self._protocol.left_behind.get(id)
        if held is None:
            raise RefusedError(f"subscription {id} is not among those that were left behind", code="not_held")
        filter, policy = held
        subscription = Subscription(self._channel, self._streams, policy)
        subscription._filters = [filter]
        subscription._numbers = (id,)
        self._streams[subscription._inbox] = subscription
        self._protocol.take_up((id,), subscription._inbox)
        self._channel.flush_soon()
        return subscription

    async def fit(self, id: int) -> Fit:
        """Return whether a subscription can match readings such as were published lately, by their attributes' names
        and types: a misspelt name or a number that is sent as text would keep it silent for ever.

        Shape:  `possible`, and `misfits`, what of the filter can't hold; `str` of it says it in a line for each.
        Raises: RefusedError for a subscription that is not open, or where the broker can't say; ConnectionLostError.
        """
        return await check_fit(self._channel, id)

    async def close_held(self) -> None:
        """Close what earlier programs have left and this one has not opened: from here on there are only its own
        subscriptions. Call it after opening these. Returns and raises as `Subscription.close`."""
        self._channel.check_open()
        if self._protocol.left_behind:
            await self._close_held().close()

    async def subscribe_many(
        self, filters: Iterable[FilterLike], *, policy: Policy = "block", initial: Initial = "none"
    ) -> SubscriptionGroup:
        """Open many subscriptions with one stream, all or none; the requests are pipelined.

        initial: as in `subscribe`, for each of them: what several match is given for each.
        Raises: as `subscribe`; the refusal of the first filter that was refused, whose place the reason tells.
        """
        texts = [filter_text(filter) for filter in filters]
        group = SubscriptionGroup(self._channel, self._streams, policy)
        await self._open(group, texts, policy, initial)
        return group

    def notifications(self) -> Notifications:
        """Open the stream of everything that this client receives.

        While it is open, notifications go to it and not to the subscriptions' own streams. In a durable session it
        begins with everything that is unread, including the backlog of the subscriptions in `held`.
        Raises: RuntimeError when one is open already; ConnectionLostError.
        """
        self._channel.check_open()
        if self._protocol.delivery.wide is not None:
            raise RuntimeError("the client-wide stream is open already")
        stream = Notifications(self._channel, self._streams)
        self._protocol.open_wide(stream._inbox)
        self._streams[stream._inbox] = stream
        self._channel.flush_soon()
        return stream

    async def _open(
        self, stream: Subscription | SubscriptionGroup, filters: list[str], policy: Policy, initial: Initial
    ) -> None:
        self._channel.check_open()
        if initial not in ("none", "valid"):
            raise ValueError(f"initial is {initial!r}, it must be 'none' or 'valid'")
        valid = initial == "valid"
        protocol = self._protocol
        if len(filters) > 1:
            protocol.check_room(len(filters) - len(protocol.left_behind))
        future = asyncio.get_running_loop().create_future()
        unanswered = len(filters)

        def settled(request: Request) -> None:
            nonlocal unanswered
            unanswered -= 1
            if unanswered == 0 and not future.done():
                future.set_result(None)

        stream._filters = filters
        self._streams[stream._inbox] = stream
        opened: list[Request] = []
        numbers: list[int] = []
        left_behind = {(filter, kept): number for number, (filter, kept) in protocol.left_behind.items()}
        taken_up: list[int] = []
        try:
            for text in filters:
                # A rule has what is valid in its state already; a new subscription would lose that state.
                takes_up = left_behind and (not valid or (split_rule(text)[1] and not has_shared_rule(text)))
                known = left_behind.pop((text, policy), None) if takes_up else None
                if known is not None:
                    unanswered -= 1
                    taken_up.append(known)
                    numbers.append(known)
                    continue
                wants_valid = valid or has_shared_rule(text)  # the valid results of a shared rule are its present state
                request = protocol.requests.open(text, policy, settled, valid=wants_valid)
                protocol.delivery.open(request.number, stream._inbox, valid=wants_valid)
                if has_names(text):
                    protocol.delivery.follow_context(request.number)
                opened.append(request)
                numbers.append(request.number)
            stream._numbers = tuple(numbers)
            if taken_up:
                protocol.take_up(taken_up, stream._inbox)
            self._channel.flush_soon()
            if opened:
                await future
            for request in opened:
                if len(filters) == 1 or request.error is None:
                    self._channel.raise_if_failed(request)
                else:
                    raise _at_place(request.error, numbers.index(request.number))
            if self._closes_held:
                self._look_at_held()
            if taken_up and stream._inbox.failure is not None:
                self._arrived([stream._inbox])
        except BaseException:
            stream._numbers = tuple(numbers)
            stream._let_go()
            raise

    # From the broker ---------------------------------------------------------------------------------------------

    def _opened(self, welcome: Welcome) -> None:
        self._notices.opened(welcome.resumed, has_streams=bool(self._streams))
        if self._protocol.left_behind:
            self._look_at_held()

    def _arrived(self, inboxes: Iterable[Inbox]) -> None:
        for inbox in inboxes:
            stream = self._streams.get(inbox)
            if stream is not None:
                stream._wake()
                if inbox.failure is not None:
                    self._not_restored(min(inbox.numbers), inbox.failure)
        self._report_later()

    def _answered(self, request: Request) -> None:
        """Take the broker's answer to a request."""
        if request.settled is not None:
            request.settled(request)
        if request.kind == "set aside" and request.error is not None:
            self._arrived(self._protocol.delivery.inboxes)  # with what they had given back
        if request.kind == "restore" and request.error is not None:
            self._not_restored(request.number, request.error)

    def _not_restored(self, number: int, error: KittiwakeError) -> None:
        """End the stream of a subscription that the broker would not take up again."""
        inbox = self._protocol.delivery.inbox_of(number)
        stream = self._streams.pop(inbox, None) if inbox is not None else None
        if isinstance(stream, Subscription | SubscriptionGroup):
            stream._lose(error)

    # Streams that nobody reads -----------------------------------------------------------------------------------

    def _look_at_held(self) -> None:
        """Check in HELD_S seconds whether this program has opened what an earlier one has left."""
        if self._held_handle is not None:
            self._held_handle.cancel()
        self._held_handle = asyncio.get_running_loop().call_later(HELD_S, self._held_unread)

    def _held_unread(self) -> None:
        self._held_handle = None
        if self._protocol.left_behind and self._protocol.state == "open":
            if self._closes_held and self._streams:
                self._notices.closing(tuple(self._protocol.left_behind))
                self._close_held()
            elif self._protocol.delivery.wide is None:
                self._notices.held()

    def _close_held(self) -> SubscriptionGroup:
        """Close what was left behind, without waiting for it."""
        numbers = tuple(self._protocol.left_behind)
        group = SubscriptionGroup(self._channel, self._streams, "block")
        group._numbers = numbers
        self._streams[group._inbox] = group
        self._protocol.take_up(numbers, group._inbox)
        group._let_go()
        return group

    def _look_about(self) -> None:
        """Find the streams that nobody reads, have them set aside, and log each."""
        delivery, welcome = self._protocol.delivery, self._protocol.welcome
        if welcome is not None:
            delivery.weigh(welcome.flight_bytes)
        if delivery.crowded or delivery.set_aside_any:
            waiting = {inbox for inbox, stream in self._streams.items() if stream._waiters}
            for inbox in self._protocol.look_about(waiting):
                self._notices.unread(inbox)

    def _end_streams(self, error: ConnectionLostError) -> None:
        """Let every stream end after what it has queued, as the client is at its end."""
        for handle in (self._report_handle, self._held_handle):
            if handle is not None:
                handle.cancel()
        streams = list(self._streams.values())
        self._streams.clear()
        for stream in streams:
            stream._finish("closed" if error.code == "closed" else error)

    # What was read -----------------------------------------------------------------------------------------------

    def _report_later(self) -> None:
        """Have what was read reported in REPORT_S seconds, and again while there is something to read."""
        if self._report_handle is None and self._channel.failure is None:
            self._report_handle = asyncio.get_running_loop().call_later(REPORT_S, self._report)

    def _report(self) -> None:
        self._report_handle = None
        self._look_about()
        self._channel.report_consumed()
        if not self._protocol.delivery.at_rest:
            self._report_later()


def _at_place(error: KittiwakeError, place: int) -> KittiwakeError:
    """Return the error for one filter of many, with its place among them in the text."""
    fresh = copy_error(error)
    fresh.args = (f"filter {place} of the group: {error}",)
    return fresh
