"""Converts one client's SUBSCRIBE and UNSUBSCRIBE packets to frames, and returns the replies.

MQTT identifies a subscription by its text, and the connection point by a number. Subscribing to the same text again
updates the subscription under its number, so its queued messages are kept [3.8.4-4]. The client must also get the
retained messages again, but the connection point sends those only to new subscriptions. So a temporary *second
subscription*, or *fetcher*, with the same filter gets them. This causes no duplicates, since one notification lists all
matching subscriptions. The fetcher is closed after its last NotifyValid frame. A persistent session gets its retained
messages from its queue, and an empty such frame once it has acknowledged them. A further SUBSCRIBE replaces the
fetcher. `delivery/older_values.py` keeps the retained messages from overtaking live ones.

A durable session stores only filters. To restore a persistent session, the client's text and options are therefore
embedded in the filter, in an `or` branch that is never true.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from cluster.errors import FilterError, FilterNotPermittedError
from cluster.helpers import fast_paths
from cluster.helpers.empty import NO_DICT
from cluster.language.limits import WIDEST_LIMITS, FilterLimits
from cluster.language.printer import text_of
from cluster.language.replay_clauses import with_past
from cluster.language.tree import Comparison, Tree
from cluster.messages import SUBSCRIPTION_MASK
from cluster.mqtt.link import MqttLink, MqttSettings
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    Properties,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
)
from cluster.mqtt.parse_budget import ParseBudget, chunk_size
from cluster.mqtt.reasons import Reason, ViolationError
from cluster.mqtt.subscription_text import WHERE_PROPERTY, TopicSubscription, read_subscription, written_text
from cluster.mqtt.topics import SYSTEM_TOPICS
from cluster.mqtt.wanted import WantedFlags
from cluster.wire.frames import INITIAL_NONE, INITIAL_VALID, SHARED_POLICY, Refused, Subscribe, Unsubscribe

FETCHER_BIT = 1
"""Set in the number of a temporary subscription that only fetches retained messages."""
POLICY = "drop_oldest"
"""The stored policy of MQTT subscriptions. It drops messages, so that a slow subscriber cannot block publishers.

The setting `persistent_policy` overrides it for a whole session (`Settlement.blocks_all`).
"""

_REASONS = {
    FilterError.code: Reason.TOPIC_FILTER_INVALID,
    "too_many": Reason.QUOTA_EXCEEDED,
    "permission": Reason.NOT_AUTHORIZED,
}
"""The SUBACK reason code for each error code of a Refused frame."""
_GRANTED = tuple(map(Reason, range(3)))
"""The SUBACK reason code for each QoS."""
_AT_LIMIT = "subscriptions are open"
"""The end of the error text for a client that has too many subscriptions.

This case is recognised by its text, because it has no error code of its own.
"""


_CARRIED = " or not true and mqtt == "
"""The marker with which the original MQTT subscription is embedded in a stored filter.

It is a clause that is never true. The subscription follows it, in base64.
"""
_WITH_CARRIED = re.compile(rf'\((topic [^()]*)\){_CARRIED}"[A-Za-z0-9+/=]*"')


RETAINED_ALWAYS, RETAINED_NEVER = 0, 2  # values of the option Retain Handling; 1 means only for a new subscription

UNANSWERED = 100
"""Maximum number of pending requests to the connection point before the client's next packet must wait."""


class MqttSubscription(msgspec.Struct, eq=False):
    """One subscription of an MQTT client."""

    number: int
    """The number by which the connection point identifies it."""
    parsed: TopicSubscription
    options: TopicRequest
    identifier: int = 0
    """The MQTT 5 Subscription Identifier; 0 for none."""
    former: MqttSubscription | None = None
    """The subscription with the same text that this one replaces, until the connection point replies."""
    is_resumed: bool = False
    """Whether the subscription was restored from a persistent session, instead of opened by this connection."""
    is_open: bool | None = None
    """None until the connection point replies; False if it was refused."""
    metrics: Mapping[str, int | str] | None = None
    """The `$SYS` metric values last sent to this subscription."""
    metrics_turn: int = 0
    """Orders subscriptions by when their `$SYS` values were last sent."""
    plain_form: Any = None
    """The cached packet parts that the fast encoder (`plain_delivery.py`) uses for this subscription."""

    def copy_name(self, separate: bool) -> str:
        """Return a key that is equal for all subscriptions that can share one PUBLISH.

        Args:
            separate: The client cannot handle several subscription identifiers in one PUBLISH.
        """
        return self.parsed.text if self.parsed.group or (separate and self.identifier) else self.parsed.echo


class _Carried(msgspec.Struct, array_like=True):
    """The original MQTT subscription, embedded in a stored filter so that a persistent session can restore it."""

    options: TopicRequest
    identifier: int
    where: tuple[tuple[str, str], ...]  # the SUBSCRIBE's `$where` user properties
    is_second: bool = False  # whether this is a temporary subscription that fetches retained messages


class _PendingAck(msgspec.Struct, eq=False):
    """A pending SUBACK or UNSUBACK."""

    packet_id: int
    reasons: list[Reason]
    awaited: int = 0
    """The number of replies still needed from the connection point."""
    is_unsuback: bool = False
    explanation: str = ""
    is_at_limit: bool = False
    """The subscription limit was reached, so the packet's remaining new topic filters are refused unparsed."""


class Subscribing:
    """The subscriptions of one MQTT client."""

    __slots__ = (
        "_budget", "_closing", "_fetchers", "_link", "_next_number", "_partial_suback", "_pending", "_settings",
        "_suffixed", "by_number", "by_text", "closed", "flags", "is_persistent",
    )  # fmt: skip

    def __init__(self, link: MqttLink, settings: MqttSettings) -> None:
        self._link = link
        self._settings = settings
        self._budget = ParseBudget(link)
        self.flags = WantedFlags(link)  # subscriptions that only report whether a topic has subscribers
        self._next_number = 0  # the next subscription number to try
        self.is_persistent = False
        self.by_number: dict[int, MqttSubscription] = {}
        """Every subscription that a notification may refer to, including those being closed."""
        self.by_text: dict[str, MqttSubscription] = {}
        """The current subscriptions, by the topic filter text that the client sent."""
        self._suffixed: dict[str, dict[str, None]] = NO_DICT
        """The texts in `by_text` that have a `?FILTER` suffix, as ordered sets, by the text without the suffix."""
        self.closed: dict[int, MqttSubscription | None] = NO_DICT
        """Closed subscriptions of a resumed session, for which only retransmissions are sent; None until parsed."""
        self._pending: dict[int, tuple[_PendingAck, int, MqttSubscription | None]] = NO_DICT
        """For each pending request: its SUBACK or UNSUBACK, its index there, and the subscription being opened."""
        self._fetchers: dict[str, int] = NO_DICT
        """The numbers of the temporary subscriptions that fetch retained messages, by topic filter text."""
        self._closing: dict[int, int] = NO_DICT  # the subscription number of each pending Unsubscribe request
        self._partial_suback: _PendingAck | None = None
        """The pending SUBACK of a SUBSCRIBE whose topic filters are only partly parsed."""

    @property
    def is_full(self) -> bool:
        """Whether the next packet must wait, because too many requests are pending or other clients go first."""
        return len(self._pending) + len(self._closing) > UNANSWERED or self._budget.must_wait

    @property
    def awaits_broker(self) -> bool:
        return bool(self._pending or self._closing) or self._budget.must_wait

    def below_system_topics(self) -> list[MqttSubscription]:
        """Return the subscriptions to `$SYS` topics."""
        return [one for one in self.by_text.values() if one.parsed.topic_filter.startswith(SYSTEM_TOPICS)]

    def subscribe(self, packet: SubscribePacket) -> bool:
        """Open a packet's subscriptions. Return False if some must wait; then call again with the same packet.

        Raises ViolationError for a malformed topic filter.
        """
        if self.is_full:
            return False
        where = tuple(one for one in packet.properties.user_property if one[0] == WHERE_PROPERTY)
        count, limit = len(packet.requests), self._settings.packet_bytes
        if count * sum(len(name) + len(value.encode()) for name, value in where) > limit:
            # These properties are copied for each topic filter, so one packet could use gigabytes.
            explanation = f"{WHERE_PROPERTY}, counted for each of {count} topic filters, has more than {limit} bytes"
            self._link.log("subscription refused", explanation)
            reasons = [Reason.QUOTA_EXCEEDED] * (count + packet.excess)
            self._write_if_complete(_PendingAck(packet.packet_id, reasons, explanation=explanation))
            return True
        # `awaited` starts at 1, which holds the SUBACK back until all topic filters are parsed.
        ack = self._partial_suback = self._partial_suback or _PendingAck(packet.packet_id, [], awaited=1)
        self._open_chunk(ack, packet, where)
        if len(ack.reasons) < count:
            return False
        if packet.excess:
            ack.reasons += [Reason.QUOTA_EXCEEDED] * packet.excess
            reason = f"one packet may have {count:,} topic filters"
            self._explain(ack, "subscription refused", f"the last {packet.excess:,} topic filters", reason)
        self._partial_suback = None
        ack.awaited -= 1
        self._write_if_complete(ack)
        return True

    def _open_chunk(self, ack: _PendingAck, packet: SubscribePacket, where: tuple[tuple[str, str], ...]) -> None:
        """Open as many of a SUBSCRIBE's subscriptions as may be parsed at once, or none if one is malformed."""
        requests, first = packet.requests, len(ack.reasons)
        where_length = sum(len(value) for _, value in where)
        size = chunk_size(len(requests[index].topic_filter) + where_length for index in range(first, len(requests)))
        chunk = requests[first : first + size]
        properties = Properties(user_property=where)
        read: list[TopicSubscription | FilterError | None] = []  # None: skipped at the subscription limit
        for one in chunk:
            try:
                text = one.topic_filter
                is_allowed = not ack.is_at_limit or text in self.by_text
                read.append(self._parse(text, properties) if is_allowed else None)
            except FilterError as error:
                read.append(error)
        identifiers = packet.properties.subscription_identifier
        for options, parsed in zip(chunk, read, strict=True):
            if parsed is None:
                ack.reasons.append(Reason.QUOTA_EXCEEDED)
                continue
            ack.reasons.append(_GRANTED[options.qos])
            if isinstance(parsed, FilterError):
                ack.reasons[-1] = Reason.TOPIC_FILTER_INVALID
                self._explain(ack, "subscription refused", options.topic_filter, str(parsed))
                continue
            if parsed.warning:
                self._explain(ack, "subscription accepted", parsed.text, parsed.warning)
            used = _for_bridge(options, parsed) if self._link.is_bridge else options
            self._open(ack, parsed, _Carried(used, identifiers[0] if identifiers else 0, where))
        self._budget.count([len(one.topic_filter) + where_length for one in chunk])

    def _explain(self, ack: _PendingAck, outcome: str, text: str, reason: str) -> None:
        """Log a refusal or warning about one topic filter. The first one also becomes the SUBACK's reason string."""
        self._link.log(outcome, f"{text[:100]!r}: {reason}")
        ack.explanation = ack.explanation or f"{text[:200]}: {reason}"

    def _parse(self, text: str, properties: Properties, limits: FilterLimits | None = None) -> TopicSubscription:
        settings = self._settings
        return read_subscription(
            text,
            properties,
            where=settings.where,
            behind_topics=settings.filter_suffix,
            limits=limits or settings.filters,
        )

    def _open(self, ack: _PendingAck, parsed: TopicSubscription, carried: _Carried) -> None:
        """Open a subscription, or update the one with this text."""
        options, identifier = carried.options, carried.identifier
        former = self.by_text.get(parsed.text)
        if former is None:
            number = self._new_number(is_second=False)
            self._add(subscription := MqttSubscription(number, parsed, options, identifier))
            retained = options.retain_handling < RETAINED_NEVER and parsed.takes_retained
            self._send_subscribe(ack, subscription, carried, retained=retained)
            return
        is_same = (former.parsed, former.options, former.identifier) == (parsed, options, identifier)
        # The stored filter of a resumed session may have been built under another `mqtt.filter_suffix`.
        is_same = is_same and not (former.is_resumed and "?" in parsed.text)
        if not is_same or not former.is_open or parsed.rule or parsed.is_flag:  # restart a rule, or resend a flag
            subscription = MqttSubscription(former.number, parsed, options, identifier, former)
            self.by_text[parsed.text] = subscription
            self._send_subscribe(ack, subscription, carried, retained=False)
        retained = options.retain_handling == RETAINED_ALWAYS and parsed.takes_retained and not parsed.rule
        if retained or former.parsed != parsed:
            self._close(self._fetchers.pop(parsed.text, None))
        if retained:
            self._fetchers = self._fetchers or {}
            number = self._fetchers[parsed.text] = self._new_number(is_second=True)
            former.metrics = None
            carried.is_second = True
            self._send_subscribe(ack, MqttSubscription(number, parsed, options, identifier), carried, retained=True)

    def _add(self, subscription: MqttSubscription) -> None:
        """Make a subscription the current one for a text that has none."""
        text = subscription.parsed.text
        self.by_text[text] = subscription
        if "?" in text and (plain := subscription.parsed.without_suffix):
            self._suffixed = self._suffixed or {}
            self._suffixed.setdefault(plain, {})[text] = None

    def _remove(self, text: str) -> MqttSubscription:
        subscription = self.by_text.pop(text)
        if plain := subscription.parsed.without_suffix:
            del self._suffixed[plain][text]
            if not self._suffixed[plain]:
                del self._suffixed[plain]
        return subscription

    def _new_number(self, *, is_second: bool) -> int:
        """Allocate a subscription number.

        The numbers wrap around, because a persistent session may see millions of SUBSCRIBE packets.
        """
        while (
            bool(self._next_number & FETCHER_BIT) != is_second
            or self._next_number & SUBSCRIPTION_MASK in self.by_number
            or self._next_number & SUBSCRIPTION_MASK in self.closed
        ):
            self._next_number += 1
        self._next_number += 1
        return self._next_number - 1 & SUBSCRIPTION_MASK

    def _send_subscribe(
        self, ack: _PendingAck, opening: MqttSubscription, carried: _Carried, *, retained: bool
    ) -> None:
        """Send a Subscribe frame. With `retained`, the subscription first receives the retained messages."""
        parsed = opening.parsed
        self.by_number[opening.number] = opening
        self._link.wants_metrics |= parsed.topic_filter.startswith(SYSTEM_TOPICS)
        request = self._link.new_request()
        ack.awaited += 1
        self._pending = self._pending or {}
        self._pending[request] = ack, len(ack.reasons) - 1, opening
        frame = subscribe_frame(opening, carried if self.is_persistent else None)
        initial, text = INITIAL_VALID if retained else INITIAL_NONE, with_past(frame.filter, parsed.past)
        self._link.to_broker.append(msgspec.structs.replace(frame, request=request, filter=text, initial=initial))

    def requested_tree(self, request: int) -> Tree | None:
        """Return the tree of a pending Subscribe frame's filter, if its text has nothing else and is worth skipping."""
        _, _, opening = self._pending.get(request, (None, 0, None))
        if opening is None or self.is_persistent or not fast_paths.ENABLED:
            return None
        parsed = opening.parsed
        if type(parsed.filter) is Comparison:  # `parse` recognises one topic faster than the tree could be checked
            return None
        if parsed.rule or parsed.past is not None or parsed.is_flag:
            return None
        return parsed.filter

    def find(self, number: int) -> MqttSubscription | None:
        """Return the open or closed subscription that a notification refers to."""
        return self.by_number.get(number) or self.closed.get(number)

    def close_fetcher(self, number: int) -> None:
        """Close a temporary subscription that only fetches retained messages, once it has received them all."""
        subscription = self.by_number.get(number)
        if subscription is not None and self._fetchers.get(subscription.parsed.text) == number:
            self._close(self._fetchers.pop(subscription.parsed.text))

    def unsubscribe(self, packet: UnsubscribePacket) -> None:
        """Handle an UNSUBSCRIBE. Raises ViolationError for a malformed topic filter.

        In a long list, only the first topic filters are validated.
        """
        ack = _PendingAck(packet.packet_id, [], is_unsuback=True)
        named = {text: self._ended_by(text) for text in set(packet.topic_filters)}
        checked = chunk_size(map(len, packet.topic_filters))
        for text in packet.topic_filters:
            ended = [self._remove(one) for one in named.pop(text, ()) if one in self.by_text]
            ack.reasons.append(Reason.SUCCESS if ended else Reason.NO_SUBSCRIPTION_EXISTED)
            if not ended and len(ack.reasons) <= checked:
                with suppress(FilterError):
                    self._parse(text, NO_PROPERTIES)  # only to raise ViolationError if it is malformed
            for subscription in ended:
                self._close(subscription.number, ack)
                self._close(self._fetchers.pop(subscription.parsed.text, None), ack)
        self._budget.count(map(len, packet.topic_filters[:checked]))
        self._write_if_complete(ack)

    def _ended_by(self, text: str) -> list[str]:
        """Return the texts of the subscriptions that an UNSUBSCRIBE ends. EMQX clients omit the `?FILTER` suffix."""
        suffixed = self._suffixed.get(text, ())
        if text not in self.by_text:
            return list(suffixed)
        # A client that has both `item` and `item?id=5` may mean them as two topics.
        return [text, *(one for one in suffixed if not self.by_text[one].parsed.literal)]

    def _close(self, number: int | None, ack: _PendingAck | None = None) -> None:
        if number is None:
            return
        request = self._link.new_request()
        self._closing = self._closing or {}
        self._closing[request] = number
        subscription = self.by_number.get(number)
        if subscription is not None and subscription.is_resumed:
            self.closed = self.closed or {}
            self.closed[number] = subscription  # retransmissions may still be due
        if ack is not None:
            ack.awaited += 1
            self._pending = self._pending or {}
            self._pending[request] = ack, 0, None
        self._link.to_broker.append(Unsubscribe(request, number))

    def done(self, request: int, warning: str = "") -> None:
        """Handle a successful request. `warning` becomes the reason string of the SUBACK."""
        self._budget.done(request)
        closed = self._closing.pop(request, None)
        if closed is not None:
            self.by_number.pop(closed, None)
            self.flags.close(closed)
        ack, _, subscription = self._pending.pop(request, (None, 0, None))
        self._pending, self._closing = self._pending or NO_DICT, self._closing or NO_DICT
        if subscription is not None:
            subscription.is_open, subscription.former = True, None
            self._open_wanted_flag(subscription)
        if ack is not None:
            ack.explanation = ack.explanation or warning
            ack.awaited -= 1
            self._write_if_complete(ack)

    def _open_wanted_flag(self, opened: MqttSubscription) -> None:
        if opened.parsed.is_flag:
            topic, as_published = opened.parsed.topic_filter, opened.options.retain_as_published
            self.flags.open(opened.number, topic, opened.identifier, retain_as_published=as_published)

    def refused(self, frame: Refused) -> None:
        """Handle a refused Subscribe. An earlier subscription with the same text stays in effect."""
        ack, index, subscription = self._pending.pop(frame.request, (None, 0, None))
        if ack is None or subscription is None:
            return
        subscription.is_open = False
        former, text = subscription.former, subscription.parsed.text
        while former is not None and former.is_open is False:  # skip predecessors that were refused too
            former = former.former
        if self._fetchers.get(text) == subscription.number:
            del self._fetchers[text], self.by_number[subscription.number]
        elif self.by_text.get(text) is subscription:
            if former is None:
                del self.by_number[self._remove(text).number]
            else:
                self.by_text[text] = self.by_number[subscription.number] = former
        ack.reasons[index] = _REASONS.get(frame.code, Reason.UNSPECIFIED_ERROR)
        is_second = bool(subscription.number & FETCHER_BIT)
        if frame.reason.endswith(_AT_LIMIT) and frame.code == "too_many" and not is_second:
            ack.is_at_limit = True
        if frame.reason.startswith(FilterNotPermittedError.PREFIX):
            ack.reasons[index] = Reason.NOT_AUTHORIZED
        self._explain(ack, "subscription refused", text, frame.reason)
        ack.awaited -= 1
        self._write_if_complete(ack)

    def resume_some(self, stored: list[tuple[int, str]]) -> None:
        """Restore as many stored subscriptions as may be parsed at once, and remove them from `stored`."""
        count = 0
        while count < len(stored) and not self._budget.must_wait:
            number, text = stored[count]
            self.resume(number, text)
            self._budget.count([len(text) // 2], is_free=True)  # a stored text contains the filter twice
            count += 1
        del stored[:count]

    def resume(self, number: int, text: str) -> None:
        """Restore one subscription of a persistent session from its stored filter text."""
        self._next_number = max(self._next_number, number + 1)
        carried = _carried_in(text)
        if carried is None:
            return  # an SDK client with the same client id opened it
        with suppress(FilterError, ViolationError, ValueError):
            properties = Properties(user_property=carried.where)
            parsed = self._parse(carried.options.topic_filter, properties, WIDEST_LIMITS)
            subscription = MqttSubscription(
                number, parsed, carried.options, carried.identifier, is_resumed=True, is_open=True
            )
            if number in self.closed:
                self.closed[number] = subscription
                return
            self.by_number[number] = subscription
            self._link.wants_metrics |= parsed.topic_filter.startswith(SYSTEM_TOPICS)
            if carried.is_second or parsed.text in self.by_text:
                self._close(self._fetchers.get(parsed.text))
                self._fetchers = self._fetchers or {}
                self._fetchers[parsed.text] = number
            else:
                self._add(subscription)
                self._open_wanted_flag(subscription)

    def clear(self, numbers: Iterable[int]) -> None:
        """Close a persistent session's subscriptions after a clean start."""
        for number in numbers:
            self._next_number = max(self._next_number, number + 1)
            self._close(number)

    def _write_if_complete(self, ack: _PendingAck) -> None:
        """Send the SUBACK or UNSUBACK if all its reason codes are known."""
        if ack.awaited:
            return
        packet = UnsubackPacket if ack.is_unsuback else SubackPacket
        self._link.write(packet(ack.packet_id, tuple(ack.reasons), self._link.explained(ack.explanation)))


def subscribe_frame(subscription: MqttSubscription, carried: _Carried | None = None) -> Subscribe:
    """Return the frame that opens a subscription for live messages."""
    parsed = subscription.parsed
    is_flag = parsed.is_flag
    text = "not true and " * is_flag + text_of(parsed.filter)  # a wanted flag must match nothing
    if carried is not None:
        text = f'({text}){_CARRIED}"{b64encode(_encode(carried)).decode()}"'
    if parsed.rule:
        text += f" then {parsed.rule}"
    policy = f"{SHARED_POLICY}{parsed.text})" if parsed.group else POLICY
    return Subscribe(0, subscription.number, text, policy, wakes=not is_flag)


def _for_bridge(options: TopicRequest, parsed: TopicSubscription) -> TopicRequest:
    """Return the options that keep a bridge from receiving its own messages, and that preserve the retain flag."""
    return msgspec.structs.replace(options, no_local=not parsed.group, retain_as_published=True)


def carried_text(filter: str) -> str:
    """Return the MQTT subscription text embedded in a persistent session's filter, or "" if there is none."""
    options = carried_options(filter)
    return "" if options is None else options.topic_filter


def carried_options(filter: str) -> TopicRequest | None:
    """Return the MQTT subscription embedded in a persistent session's filter, or None."""
    carried = _carried_in(filter)
    return None if carried is None else carried.options


def split_carried(stored: str) -> tuple[str, str] | None:
    """Return a persistent session's filter without the embedded MQTT subscription, and that one's `written_text`.

    Return None if the filter has no such subscription.
    """
    if (carried := _carried_in(stored)) is None:
        return None
    filter, _, rest = stored.rpartition(_CARRIED)
    clauses = rest[1:].partition('"')[2]  # the rule and `since`
    written = written_text(carried.options.topic_filter, (value for _, value in carried.where))
    return filter.removeprefix("(").removesuffix(")") + clauses, written


def without_carried(filter: str, limits: FilterLimits) -> str:
    """Return a persistent session's usual filter without the clause that is never true, which is slow to parse.

    Any other filter is returned unchanged.
    """
    found = _WITH_CARRIED.fullmatch(filter)
    return found[1] if found and len(filter.encode()) <= limits.text_bytes else filter


def _carried_in(filter: str) -> _Carried | None:
    _, found, rest = filter.rpartition(_CARRIED)
    try:
        return _decode(b64decode(rest[1:].partition('"')[0])) if found else None
    except ValueError, msgspec.DecodeError:
        return None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Carried).decode
