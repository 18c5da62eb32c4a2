"""What one client subscribes to: SUBSCRIBE and UNSUBSCRIBE -> Subscribe and Unsubscribe, and the answers back.

MQTT knows a subscription by its text, the connection point by a number. Most clients subscribe to the same texts again
on each connection. That updates the subscription under its number, so what is queued for it stays [3.8.4-4]. They also
get what is retained once more, which the connection point gives to new subscriptions only: so a second one with the
same filter is opened for that. Each publication still comes once, as a notification names all subscriptions that match.

A kept session has to find its subscriptions again, at a connection point that knows their filters alone. So the filter
carries the client's text and options, behind an `or` that is never true.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.printer import text_of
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
from cluster.wire.frames import INITIAL_NONE, INITIAL_VALID, SHARED_POLICY, Refused, Subscribe, Unsubscribe

POLICY = "drop_oldest"
"""What happens to a client that does not keep up: a telephone that sleeps must not hold up every sensor."""

_REASONS = {
    FilterError.code: Reason.TOPIC_FILTER_INVALID,
    "too_many": Reason.QUOTA_EXCEEDED,
}
"""Code of Refused -> reason in SUBACK."""
_NOT_PERMITTED = "never true: this user receives"
"""How the reason begins if the permission rules a filter out; the code is that of any other bad filter."""
_AT_LIMIT = "subscriptions are open"
"""How the reason ends if the client may have no more subscriptions; too many shared rules have the same code."""


_CARRIED = " or not true and mqtt == "
"""Between a filter and the client's text and options, as base64 in quotes."""


UNANSWERED = 100
"""Requests to the connection point; beyond them, the client's next packet waits."""


class MqttSubscription(msgspec.Struct, eq=False):
    """A subscription of an MQTT client.

    number:     by which the connection point knows it. asked: what its text asks for.
    identifier: the client's own number for it, 0 for none.
    former:     the subscription with the same text that it replaces, until the connection point has answered.
    is_open:    None until it has answered; False if it has refused.
    figures:    below $SYS, the values that it was last told of. figures_turn: higher for one that was told later.
    since_us:   when the connection point had opened it, microseconds since 1970; 0 while it has not.
    """

    number: int
    asked: TopicSubscription
    options: TopicRequest
    identifier: int = 0
    former: MqttSubscription | None = None
    since_us: int = 0
    is_open: bool | None = None
    metrics: Mapping[str, int | str] | None = None
    metrics_turn: int = 0
    plain_form: Any = None

    def copy_name(self, separate: bool) -> str:
        """Return a name that subscriptions have in common if one PUBLISH serves them all.

        separate: the client can't take several subscription identifiers in one PUBLISH.
        """
        return self.asked.text if self.asked.group or (separate and self.identifier) else self.asked.echo


class _Carried(msgspec.Struct, array_like=True):
    """What a kept session must know of a subscription besides its filter. where: the user properties with filters."""

    options: TopicRequest
    identifier: int
    where: tuple[tuple[str, str], ...]
    is_second: bool = False


class _Answer(msgspec.Struct, eq=False):
    """A SUBACK or UNSUBACK that waits: reasons by place, and how many of them are missing.

    is_at_limit: one subscription was too many, so the packet's further new ones are refused without being read.
    """

    packet_id: int
    reasons: list[Reason]
    missing: int = 0
    is_closing: bool = False
    explanation: str = ""
    is_at_limit: bool = False


class Subscribing:
    """One client's subscriptions.

    is_kept:   the session outlives the connection.
    by_number: all that notifications may name. by_text: the present ones.
    _seconds:  by text, the number of the second subscription, which fetches what is retained.
    _asked:    by request, the answer that waits for it, the place in it, and the subscription that is to be opened.
    _unfinished: the answer to a SUBSCRIBE that is read in part; the rest counts as one missing reason.
    """

    def __init__(self, link: MqttLink, settings: MqttSettings) -> None:
        self._link = link
        self._settings = settings
        self._budget = ParseBudget(link)
        self._next = 0
        self.is_persistent = False
        self.by_number: dict[int, MqttSubscription] = {}
        self.by_text: dict[str, MqttSubscription] = {}
        self._asked: dict[int, tuple[_Answer, int, MqttSubscription | None]] = {}
        self._seconds: dict[str, int] = {}
        self._closing: dict[int, int] = {}
        self._unfinished: _Answer | None = None

    @property
    def is_full(self) -> bool:
        """Whether the next packet has to wait, for answers to requests or for the client's next turn."""
        return len(self._asked) + len(self._closing) > UNANSWERED or self._budget.must_wait

    def below_system_topics(self) -> list[MqttSubscription]:
        """Return the subscriptions to the broker's own figures."""
        return [held for held in self.by_text.values() if held.asked.topic_filter.startswith(SYSTEM_TOPICS)]

    def subscribe(self, packet: SubscribePacket) -> bool:
        """Open subscriptions; return False if some have to wait, and the same packet is to be passed again.

        Raises ViolationError for a topic filter that breaks MQTT's rules.
        """
        if self.is_full:
            return False
        where = tuple(one for one in packet.properties.user_property if one[0] == WHERE_PROPERTY)
        count, limit = len(packet.requests), self._settings.packet_bytes
        if count * sum(len(name) + len(value.encode()) for name, value in where) > limit:
            # Each topic filter gets a copy of them, so one packet could take gigabytes.
            explanation = f"{WHERE_PROPERTY}, counted for each of {count} topic filters, has more than {limit} bytes"
            self._write(_Answer(packet.packet_id, [Reason.QUOTA_EXCEEDED] * count, explanation=explanation))
            return True
        answer = self._unfinished = self._unfinished or _Answer(packet.packet_id, [], missing=1)
        self._open_chunk(answer, packet, where)
        if len(answer.reasons) < count:
            return False
        self._unfinished = None
        answer.missing -= 1
        self._write(answer)
        return True

    def _open_chunk(self, answer: _Answer, packet: SubscribePacket, where: tuple[tuple[str, str], ...]) -> None:
        """Open the next subscriptions of a packet; none of them if one breaks MQTT's rules."""
        requests, first = packet.requests, len(answer.reasons)
        where_length = sum(len(value) for _, value in where)
        size = chunk_size(len(requests[place].topic_filter) + where_length for place in range(first, len(requests)))
        chunk = requests[first : first + size]
        properties = Properties(user_property=where)
        read: list[TopicSubscription | FilterError | None] = []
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
                answer.explanation = answer.explanation or f"{options.topic_filter}: {asked}"
            else:
                self._open(answer, asked, _Carried(options, identifiers[0] if identifiers else 0, where))
        self._budget.count(len(one.topic_filter) + where_length for one in chunk)

    def _read(self, text: str, properties: Properties) -> TopicSubscription:
        return read_subscription(text, properties, where=self._settings.where, limits=self._settings.filters)

    def _open(self, answer: _Answer, asked: TopicSubscription, carried: _Carried) -> None:
        """Open a subscription, or update the one with this text."""
        options, identifier = carried.options, carried.identifier
        former = self.by_text.get(asked.text)
        if former is None:
            held = self.by_text[asked.text] = MqttSubscription(
                self._new_number(is_second=False), asked, options, identifier
            )
            self._request(answer, held, carried, retained=options.retain_handling < 2 and not asked.group)
            return
        is_same = (former.asked, former.options, former.identifier) == (asked, options, identifier)
        if not is_same or not former.is_open or asked.rule:  # a rule may have ended, and then begins anew
            held = self.by_text[asked.text] = MqttSubscription(former.number, asked, options, identifier, former)
            self._request(answer, held, carried, retained=False)
        retained = options.retain_handling == 0 and not asked.group and not asked.rule
        if retained or former.asked != asked:
            self._close(self._seconds.pop(asked.text, None))
        if retained:
            number = self._seconds[asked.text] = self._new_number(is_second=True)
            former.metrics = None
            carried.is_second = True
            self._request(answer, MqttSubscription(number, asked, options, identifier), carried, retained=True)

    def _new_number(self, *, is_second: bool) -> int:
        """Return a number that is not in use: an odd one for a second subscription, as those are counted apart.

        The numbers start over, as a kept session may see millions of SUBSCRIBEs.
        """
        while self._next % 2 != is_second or self._next & SUBSCRIPTION_MASK in self.by_number:
            self._next += 1
        self._next += 1
        return self._next - 1 & SUBSCRIPTION_MASK

    def _request(self, answer: _Answer, held: MqttSubscription, carried: _Carried, *, retained: bool) -> None:
        """Ask the connection point for a subscription. retained: it begins with what is retained."""
        asked = held.asked
        self.by_number[held.number] = held
        self._link.wants_metrics |= asked.topic_filter.startswith(SYSTEM_TOPICS)
        request = self._link.new_request()
        answer.missing += 1
        self._asked[request] = answer, len(answer.reasons) - 1, held
        text = text_of(asked.filter)
        if self.is_persistent:
            text = f'({text}){_CARRIED}"{b64encode(_encode(carried)).decode()}"'
        if asked.rule:
            text += f" then {asked.rule}"
        policy = f"{SHARED_POLICY}{asked.text})" if asked.group else POLICY
        initial = INITIAL_VALID if retained else INITIAL_NONE
        self._link.to_broker.append(Subscribe(request, held.number, text, policy, initial))

    def given(self, number: int) -> None:
        """Take note that a subscription has got all that is retained; a second one is of no more use then."""
        held = self.by_number.get(number)
        if held is not None and self._seconds.get(held.asked.text) == number:
            self._close(self._seconds.pop(held.asked.text))

    def unsubscribe(self, packet: UnsubscribePacket) -> None:
        """Close subscriptions. Raises ViolationError for a malformed topic filter in the packet's first portion."""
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
                    self._read(text, NO_PROPERTIES)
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
        self._closing[request] = number
        if answer is not None:
            answer.missing += 1
            self._asked[request] = answer, 0, None
        self._link.to_broker.append(Unsubscribe(request, number))

    def done(self, request: int, warning: str = "") -> None:
        """Take the end of a request. warning: for the reason string of its SUBACK."""
        self._budget.done(request)
        closed = self._closing.pop(request, None)
        if closed is not None:
            self.by_number.pop(closed, None)
        answer, _, held = self._asked.pop(request, (None, 0, None))
        if held is not None:
            held.since_us, held.is_open, held.former = self._link.now_us, True, None
        if answer is not None:
            answer.explanation = answer.explanation or warning
            answer.missing -= 1
            self._write(answer)

    def refused(self, frame: Refused) -> None:
        """Take a refusal: the subscription that was there before stays."""
        answer, place, held = self._asked.pop(frame.request, (None, 0, None))
        if answer is None or held is None:
            return
        held.is_open = False
        former, text = held.former, held.asked.text
        while former is not None and former.is_open is False:
            former = former.former
        if self._seconds.get(text) == held.number:
            del self._seconds[text], self.by_number[held.number]
        elif self.by_text.get(text) is held:
            if former is None:
                del self.by_text[text], self.by_number[held.number]
            else:
                self.by_text[text] = self.by_number[held.number] = former
        answer.reasons[place] = _REASONS.get(frame.code, Reason.UNSPECIFIED_ERROR)
        if frame.reason.endswith(_AT_LIMIT) and frame.code == "too_many" and not held.number % 2:
            answer.is_at_limit = True
        if frame.reason.startswith(_NOT_PERMITTED):
            answer.reasons[place] = Reason.NOT_AUTHORIZED
        answer.explanation = answer.explanation or f"{held.asked.text}: {frame.reason}"
        answer.missing -= 1
        self._write(answer)

    def resume_some(self, stored: list[tuple[int, str]]) -> None:
        """Resume one portion of a kept session's subscriptions, and remove that portion from `stored`."""
        count = 0
        while count < len(stored) and not self._budget.must_wait:
            number, text = stored[count]
            self.resume(number, text)
            self._budget.count([len(text) // 2], is_free=True)  # a stored text holds the filter twice
            count += 1
        del stored[:count]

    def resume(self, number: int, text: str) -> None:
        """Take up a subscription of a kept session. text: its filter, as it was asked for."""
        self._next = max(self._next, number + 1)
        carried = _carried_in(text)
        if carried is None:
            return  # opened by the SDK under the same client id
        with suppress(FilterError, ViolationError, ValueError):
            properties = Properties(user_property=carried.where)
            asked = read_subscription(
                carried.options.topic_filter, properties, where=self._settings.where, limits=WIDEST_LIMITS
            )
            held = self.by_number[number] = MqttSubscription(
                number, asked, carried.options, carried.identifier, is_open=True
            )
            self._link.wants_metrics |= asked.topic_filter.startswith(SYSTEM_TOPICS)
            if carried.is_second or asked.text in self.by_text:
                self._close(self._seconds.get(asked.text))
                self._seconds[asked.text] = number
            else:
                self.by_text[asked.text] = held

    def clear(self, numbers: Iterable[int]) -> None:
        """Close all subscriptions of a kept session, as the client begins anew."""
        for number in numbers:
            self._next = max(self._next, number + 1)
            self._close(number)

    def _write(self, answer: _Answer) -> None:
        """Answer the client, if all is known."""
        if answer.missing:
            return
        packet = UnsubackPacket if answer.is_closing else SubackPacket
        self._link.write(packet(answer.packet_id, tuple(answer.reasons), self._link.explained(answer.explanation)))


def carried_text(filter: str) -> str:
    """Return the client's own text of a kept session's subscription, from its stored filter; "" if it has none."""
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
