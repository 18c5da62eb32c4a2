"""Converts one client's SUBSCRIBE and UNSUBSCRIBE packets to frames, and returns the replies.

MQTT identifies a subscription by its text, and the connection point by a number. Subscribing to the same text again
updates the subscription under its number, so its queued messages are kept [3.8.4-4]. The client must also get the
retained messages again, but the connection point sends those only to new subscriptions. So a temporary *second
subscription* with the same filter fetches them. This causes no duplicates, since one notification lists all matching
subscriptions.

A durable session stores only filters. To restore a persistent session, the client's text and options are therefore
embedded in the filter, in an `or` branch that is never true.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from cluster.errors import FilterError, FilterNotPermittedError
from cluster.helpers.empty import NO_DICT
from cluster.language.limits import WIDEST_LIMITS, FilterLimits
from cluster.language.printer import text_of
from cluster.language.replay_clauses import with_past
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
from cluster.mqtt.subscription_text import WHERE_PROPERTY, TopicSubscription, read_subscription
from cluster.mqtt.topics import SYSTEM_TOPICS
from cluster.mqtt.wanted import WantedFlags
from cluster.wire.frames import INITIAL_NONE, INITIAL_VALID, SHARED_POLICY, Refused, Subscribe, Unsubscribe

POLICY = "drop_oldest"
"""The queue overflow policy for MQTT subscribers. It drops messages, so that a slow one cannot block publishers."""

_REASONS = {
    FilterError.code: Reason.TOPIC_FILTER_INVALID,
    "too_many": Reason.QUOTA_EXCEEDED,
    "permission": Reason.NOT_AUTHORIZED,
}
"""The SUBACK reason code for each error code of a Refused frame."""
_AT_LIMIT = "subscriptions are open"
"""The end of the error text for a client that has too many subscriptions.

This case is recognised by its text, because it has no error code of its own.
"""


_CARRIED = " or not true and mqtt == "
"""The marker with which the original MQTT subscription is embedded in a stored filter.

It is a clause that is never true. The subscription follows it, in base64.
"""


UNANSWERED = 100
"""Maximum number of pending requests to the connection point before the client's next packet must wait."""


class MqttSubscription(msgspec.Struct, eq=False):
    """One subscription of an MQTT client."""

    number: int
    """The number by which the connection point identifies it."""
    asked: TopicSubscription  # the parsed text
    options: TopicRequest
    identifier: int = 0
    """The MQTT 5 Subscription Identifier; 0 for none."""
    former: MqttSubscription | None = None
    """The subscription with the same text that this one replaces, until the connection point replies."""
    since_us: int = 0
    """When it was opened, in microseconds since 1970; 0 before that."""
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
        return self.asked.text if self.asked.group or (separate and self.identifier) else self.asked.echo


class _Carried(msgspec.Struct, array_like=True):
    """The original MQTT subscription, embedded in a stored filter so that a persistent session can restore it."""

    options: TopicRequest
    identifier: int
    where: tuple[tuple[str, str], ...]  # the SUBSCRIBE's `$where` user properties
    is_second: bool = False  # whether this is a temporary subscription that fetches retained messages


class _Answer(msgspec.Struct, eq=False):
    """A pending SUBACK or UNSUBACK."""

    packet_id: int
    reasons: list[Reason]
    missing: int = 0
    """The number of replies still needed from the connection point."""
    is_closing: bool = False  # true for an UNSUBACK
    explanation: str = ""
    is_at_limit: bool = False
    """The subscription limit was reached, so the packet's remaining new topic filters are refused unparsed."""


class Subscribing:
    """The subscriptions of one MQTT client."""

    __slots__ = (
        "_asked", "_budget", "_closing", "_link", "_next", "_seconds", "_settings", "_unfinished", "by_number",
        "by_text", "closed", "flags", "is_persistent",
    )  # fmt: skip

    def __init__(self, link: MqttLink, settings: MqttSettings) -> None:
        self._link = link
        self._settings = settings
        self._budget = ParseBudget(link)
        self.flags = WantedFlags(link)
        self._next = 0  # the next subscription number to try
        self.is_persistent = False
        self.by_number: dict[int, MqttSubscription] = {}
        """Every subscription that a notification may refer to, including those being closed."""
        self.by_text: dict[str, MqttSubscription] = {}
        """The current subscriptions, by the topic filter text that the client sent."""
        self.closed: dict[int, MqttSubscription | None] = NO_DICT
        """Closed subscriptions of a resumed session, for which only retransmissions are sent; None until parsed."""
        self._asked: dict[int, tuple[_Answer, int, MqttSubscription | None]] = NO_DICT
        """For each pending request: its SUBACK or UNSUBACK, its index there, and the subscription being opened."""
        self._seconds: dict[str, int] = NO_DICT
        """The numbers of the temporary subscriptions that fetch retained messages, by topic filter text.

        One is opened when the client subscribes again to a topic filter that it already has.
        """
        self._closing: dict[int, int] = NO_DICT  # the subscription number of each pending Unsubscribe request
        self._unfinished: _Answer | None = None
        """The pending SUBACK of a SUBSCRIBE whose topic filters are only partly parsed."""

    @property
    def is_full(self) -> bool:
        """Whether the next packet must wait, because too many requests are pending or other clients go first."""
        return len(self._asked) + len(self._closing) > UNANSWERED or self._budget.must_wait

    @property
    def awaits_broker(self) -> bool:
        return bool(self._asked or self._closing) or self._budget.must_wait

    def below_system_topics(self) -> list[MqttSubscription]:
        """Return the subscriptions to `$SYS` topics."""
        return [held for held in self.by_text.values() if held.asked.topic_filter.startswith(SYSTEM_TOPICS)]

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
            self._write(_Answer(packet.packet_id, reasons, explanation=explanation))
            return True
        # `missing` starts at 1, which holds the SUBACK back until all topic filters are parsed.
        answer = self._unfinished = self._unfinished or _Answer(packet.packet_id, [], missing=1)
        self._open_chunk(answer, packet, where)
        if len(answer.reasons) < count:
            return False
        if packet.excess:
            answer.reasons += [Reason.QUOTA_EXCEEDED] * packet.excess
            reason = f"one packet may have {count:,} topic filters"
            self._explain(answer, "subscription refused", f"the last {packet.excess:,} topic filters", reason)
        self._unfinished = None
        answer.missing -= 1
        self._write(answer)
        return True

    def _open_chunk(self, answer: _Answer, packet: SubscribePacket, where: tuple[tuple[str, str], ...]) -> None:
        """Open as many of a SUBSCRIBE's subscriptions as may be parsed at once, or none if one is malformed."""
        requests, first = packet.requests, len(answer.reasons)
        where_length = sum(len(value) for _, value in where)
        size = chunk_size(len(requests[place].topic_filter) + where_length for place in range(first, len(requests)))
        chunk = requests[first : first + size]
        properties = Properties(user_property=where)
        read: list[TopicSubscription | FilterError | None] = []  # None: skipped at the subscription limit
        for one in chunk:
            try:
                text = one.topic_filter
                is_allowed = not answer.is_at_limit or text in self.by_text
                read.append(self._read(text, properties) if is_allowed else None)
            except FilterError as error:
                read.append(error)
        identifiers = packet.properties.subscription_identifier
        for options, asked in zip(chunk, read, strict=True):
            if asked is None:
                answer.reasons.append(Reason.QUOTA_EXCEEDED)
                continue
            answer.reasons.append(Reason(options.qos))
            if isinstance(asked, FilterError):
                answer.reasons[-1] = Reason.TOPIC_FILTER_INVALID
                self._explain(answer, "subscription refused", options.topic_filter, str(asked))
                continue
            if asked.warning:
                self._explain(answer, "subscription accepted", asked.text, asked.warning)
            used = _for_bridge(options, asked) if self._link.is_bridge else options
            self._open(answer, asked, _Carried(used, identifiers[0] if identifiers else 0, where))
        self._budget.count(len(one.topic_filter) + where_length for one in chunk)

    def _explain(self, answer: _Answer, outcome: str, text: str, reason: str) -> None:
        """Log a refusal or warning about one topic filter. The first one also becomes the SUBACK's reason string."""
        self._link.log(outcome, f"{text[:100]!r}: {reason}")
        answer.explanation = answer.explanation or f"{text[:200]}: {reason}"

    def _read(self, text: str, properties: Properties, limits: FilterLimits | None = None) -> TopicSubscription:
        settings = self._settings
        return read_subscription(
            text,
            properties,
            where=settings.where,
            behind_topics=settings.filter_suffix,
            limits=limits or settings.filters,
        )

    def _open(self, answer: _Answer, asked: TopicSubscription, carried: _Carried) -> None:
        """Open a subscription, or update the one with this text."""
        options, identifier = carried.options, carried.identifier
        former = self.by_text.get(asked.text)
        if former is None:
            held = self.by_text[asked.text] = MqttSubscription(
                self._new_number(is_second=False), asked, options, identifier
            )
            self._request(answer, held, carried, retained=options.retain_handling < 2 and asked.takes_retained)
            return
        is_same = (former.asked, former.options, former.identifier) == (asked, options, identifier)
        if not is_same or not former.is_open or asked.rule or asked.is_flag:  # restart a rule, or resend a flag
            held = self.by_text[asked.text] = MqttSubscription(former.number, asked, options, identifier, former)
            self._request(answer, held, carried, retained=False)
        retained = options.retain_handling == 0 and asked.takes_retained and not asked.rule
        if retained or former.asked != asked:
            self._close(self._seconds.pop(asked.text, None))
        if retained:
            self._seconds = self._seconds or {}
            number = self._seconds[asked.text] = self._new_number(is_second=True)
            former.metrics = None
            carried.is_second = True
            self._request(answer, MqttSubscription(number, asked, options, identifier), carried, retained=True)

    def _new_number(self, *, is_second: bool) -> int:
        """Allocate a subscription number. It is odd for a temporary subscription that only fetches retained messages.

        The numbers wrap around, because a persistent session may see millions of SUBSCRIBE packets.
        """
        while (
            self._next % 2 != is_second
            or self._next & SUBSCRIPTION_MASK in self.by_number
            or self._next & SUBSCRIPTION_MASK in self.closed
        ):
            self._next += 1
        self._next += 1
        return self._next - 1 & SUBSCRIPTION_MASK

    def _request(self, answer: _Answer, held: MqttSubscription, carried: _Carried, *, retained: bool) -> None:
        """Send a Subscribe frame. With `retained`, the subscription first receives the retained messages."""
        asked = held.asked
        self.by_number[held.number] = held
        self._link.wants_metrics |= asked.topic_filter.startswith(SYSTEM_TOPICS)
        request = self._link.new_request()
        answer.missing += 1
        self._asked = self._asked or {}
        self._asked[request] = answer, len(answer.reasons) - 1, held
        frame = subscribe_frame(held, carried if self.is_persistent else None)
        initial, text = INITIAL_VALID if retained else INITIAL_NONE, with_past(frame.filter, asked.past)
        self._link.to_broker.append(msgspec.structs.replace(frame, request=request, filter=text, initial=initial))

    def find(self, number: int) -> MqttSubscription | None:
        """Return the open or closed subscription that a notification refers to."""
        return self.by_number.get(number) or self.closed.get(number)

    def given(self, number: int) -> None:
        """Close a temporary subscription that only fetches retained messages, once it has received them all."""
        held = self.by_number.get(number)
        if held is not None and self._seconds.get(held.asked.text) == number:
            self._close(self._seconds.pop(held.asked.text))

    def unsubscribe(self, packet: UnsubscribePacket) -> None:
        """Handle an UNSUBSCRIBE. Raises ViolationError for a malformed topic filter.

        In a long list, only the first topic filters are validated.
        """
        answer = _Answer(packet.packet_id, [], is_closing=True)
        named: dict[str, list[MqttSubscription]] = {text: [] for text in packet.topic_filters}
        for held in self.by_text.values():
            for text in held.asked.ended_by:
                if text in named:
                    named[text].append(held)
        checked = chunk_size(map(len, packet.topic_filters))
        for text in packet.topic_filters:
            ended = [held for held in named.pop(text, ()) if held.asked.text in self.by_text]
            answer.reasons.append(Reason.SUCCESS if ended else Reason.NO_SUBSCRIPTION_EXISTED)
            if not ended and len(answer.reasons) <= checked:
                with suppress(FilterError):
                    self._read(text, NO_PROPERTIES)  # only to raise ViolationError if it is malformed
            for held in ended:
                del self.by_text[held.asked.text]
                self._close(held.number, answer)
                self._close(self._seconds.pop(held.asked.text, None), answer)
        self._budget.count(map(len, packet.topic_filters[:checked]))
        self._write(answer)

    def _close(self, number: int | None, answer: _Answer | None = None) -> None:
        if number is None:
            return
        request = self._link.new_request()
        self._closing = self._closing or {}
        self._closing[request] = number
        if (held := self.by_number.get(number)) is not None and held.is_open and not held.since_us:
            self.closed = self.closed or {}
            self.closed[number] = held  # an earlier connection opened it, so retransmissions may still be due
        if answer is not None:
            answer.missing += 1
            self._asked = self._asked or {}
            self._asked[request] = answer, 0, None
        self._link.to_broker.append(Unsubscribe(request, number))

    def done(self, request: int, warning: str = "") -> None:
        """Handle a successful request. `warning` becomes the reason string of the SUBACK."""
        self._budget.done(request)
        closed = self._closing.pop(request, None)
        if closed is not None:
            self.by_number.pop(closed, None)
            self.flags.close(closed)
        answer, _, held = self._asked.pop(request, (None, 0, None))
        self._asked, self._closing = self._asked or NO_DICT, self._closing or NO_DICT
        if held is not None:
            held.since_us, held.is_open, held.former = self._link.now_us, True, None
            self._announce(held)
        if answer is not None:
            answer.explanation = answer.explanation or warning
            answer.missing -= 1
            self._write(answer)

    def _announce(self, held: MqttSubscription) -> None:
        if held.asked.is_flag:
            as_published = held.options.retain_as_published
            self.flags.open(held.number, held.asked.topic_filter, held.identifier, retain_as_published=as_published)

    def refused(self, frame: Refused) -> None:
        """Handle a refused Subscribe. An earlier subscription with the same text stays in effect."""
        answer, place, held = self._asked.pop(frame.request, (None, 0, None))
        if answer is None or held is None:
            return
        held.is_open = False
        former, text = held.former, held.asked.text
        while former is not None and former.is_open is False:  # skip predecessors that were refused too
            former = former.former
        if self._seconds.get(text) == held.number:
            del self._seconds[text], self.by_number[held.number]
        elif self.by_text.get(text) is held:
            if former is None:
                del self.by_text[text], self.by_number[held.number]
            else:
                self.by_text[text] = self.by_number[held.number] = former
        answer.reasons[place] = _REASONS.get(frame.code, Reason.UNSPECIFIED_ERROR)
        is_second = held.number % 2 == 1
        if frame.reason.endswith(_AT_LIMIT) and frame.code == "too_many" and not is_second:
            answer.is_at_limit = True
        if frame.reason.startswith(FilterNotPermittedError.PREFIX):
            answer.reasons[place] = Reason.NOT_AUTHORIZED
        self._explain(answer, "subscription refused", text, frame.reason)
        answer.missing -= 1
        self._write(answer)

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
        self._next = max(self._next, number + 1)
        carried = _carried_in(text)
        if carried is None:
            return  # an SDK client with the same client id opened it
        with suppress(FilterError, ViolationError, ValueError):
            properties = Properties(user_property=carried.where)
            asked = self._read(carried.options.topic_filter, properties, WIDEST_LIMITS)
            held = MqttSubscription(number, asked, carried.options, carried.identifier, is_open=True)
            if number in self.closed:
                self.closed[number] = held
                return
            self.by_number[number] = held
            self._link.wants_metrics |= asked.topic_filter.startswith(SYSTEM_TOPICS)
            if carried.is_second or asked.text in self.by_text:
                self._close(self._seconds.get(asked.text))
                self._seconds = self._seconds or {}
                self._seconds[asked.text] = number
            else:
                self.by_text[asked.text] = held
                self._announce(held)

    def clear(self, numbers: Iterable[int]) -> None:
        """Close a persistent session's subscriptions after a clean start."""
        for number in numbers:
            self._next = max(self._next, number + 1)
            self._close(number)

    def _write(self, answer: _Answer) -> None:
        """Send the SUBACK or UNSUBACK if all its reason codes are known."""
        if answer.missing:
            return
        packet = UnsubackPacket if answer.is_closing else SubackPacket
        self._link.write(packet(answer.packet_id, tuple(answer.reasons), self._link.explained(answer.explanation)))


def subscribe_frame(held: MqttSubscription, carried: _Carried | None = None) -> Subscribe:
    """Return the frame that opens a subscription for live messages."""
    asked = held.asked
    text = "not true and " * asked.is_flag + text_of(asked.filter)  # a wanted flag must match nothing
    if carried is not None:
        text = f'({text}){_CARRIED}"{b64encode(_encode(carried)).decode()}"'
    if asked.rule:
        text += f" then {asked.rule}"
    policy = f"{SHARED_POLICY}{asked.text})" if asked.group else POLICY
    return Subscribe(0, held.number, text, policy, wakes=not asked.is_flag)


def _for_bridge(options: TopicRequest, asked: TopicSubscription) -> TopicRequest:
    """Return the options that keep a bridge from receiving its own messages, and that preserve the retain flag."""
    return msgspec.structs.replace(options, no_local=not asked.group, retain_as_published=True)


def carried_text(filter: str) -> str:
    """Return the MQTT subscription text embedded in a persistent session's filter, or "" if there is none."""
    carried = _carried_in(filter)
    return "" if carried is None else carried.options.topic_filter


def _carried_in(filter: str) -> _Carried | None:
    _, found, rest = filter.rpartition(_CARRIED)
    try:
        return _decode(b64decode(rest[1:].partition('"')[0])) if found else None
    except (ValueError, msgspec.DecodeError):
        return None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Carried).decode
