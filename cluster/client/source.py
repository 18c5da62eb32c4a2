"""Sources: publishers that announce their readings, and stay silent while no subscription wants them.

`core/sources.py` has the protocol. This module adds the timer for the lease, and the API (docs/reference/sources.md).
"""

import asyncio
import itertools
import math
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Self

import msgspec

from cluster.client.channel import Channel
from cluster.client.core.attributes import reading_of
from cluster.client.core.models import Publishable, unpack_model
from cluster.client.core.publishing import Offer
from cluster.client.core.requests import refusal
from cluster.client.notices import LOG
from cluster.client.publisher import Acknowledge, PublishingClient
from cluster.errors import ConnectionLostError, KittiwakeError, RefusedError, RejectedError
from cluster.helpers.duration import Duration, seconds_of
from cluster.interest.announcement import Announcement, described, is_varying
from cluster.interest.cards import encode_details
from cluster.language.filter import Filter, parse
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.values import plain_value
from cluster.wire.frames import LEASE_MS_MAX, Advertise, InterestChanged

# A lease must also run out while the device is suspended, which Linux's monotonic clock does not count.
_clock = partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic


@dataclass(frozen=True, slots=True)
class Interest:
    """Whether any subscription wants the readings of a source."""

    wanted: bool = True
    """False only while the cluster has recently confirmed that no subscription can match the source's readings."""
    filter: Filter | None = None
    """With `detail=True`, a filter that matches every wanted reading. None if all readings are wanted, or none."""
    known: bool = False
    """Whether this is the cluster's answer. Without an answer, for example while disconnected, a source is wanted."""
    since: float = field(default_factory=time.time, compare=False)
    """When the interest last changed, in Unix seconds."""


class Source:
    """A publisher of announced readings, as returned by `Client.advertise`.

    `async for interest in source` yields the current `Interest`, and then each change. A slow reader gets only the
    latest. The iteration ends when the source or its client is closed.
    """

    def __init__(self, client: PublishingClient, sources: ClientSources, frame: Advertise, fresh_s: float) -> None:
        self._client = client
        self._sources = sources
        self._channel = sources.channel
        self._state = sources.channel.protocol.sources
        self._frame = frame
        self._fresh_s = fresh_s
        self._fresh_due_s = -math.inf if fresh_s else math.inf  # when a reading is next sent even if unwanted
        self._attributes: dict[str, Any] = {}  # the announced attributes
        # Other threads read these pairs, so each is replaced as a whole.
        self._announced: tuple[Announcement, dict[str, Any]] | None = None
        """The announcement, and its attributes with a single value, which `publish` adds to each reading."""
        self._latest: tuple[InterestChanged | None, Interest] = None, Interest()
        """The broker's frame that `interest` has seen last, and the result."""
        self._warning = ""
        self._changed = asyncio.Event()
        self._withheld = 0
        self._details: dict[str, Any] = {}  # the values of `describe`; encoded, they are the frame's `card`

    @property
    def interest(self) -> Interest:
        """The interest in this source's readings right now."""
        answer = None if self.closed else self._state.interest(self._frame.number)
        seen, interest = self._latest
        if answer is not seen:
            if (changed := _interest_of(answer)) != interest:
                interest = changed
            self._latest = answer, interest
        return interest

    @property
    def wanted(self) -> bool:
        """Whether a subscription may want this source's readings right now."""
        return self.interest.wanted

    @property
    def withheld(self) -> int:
        """The number of readings that `publish` did not send, because no subscription wanted them."""
        return self._withheld

    @property
    def closed(self) -> bool:
        """Whether the source or its client has been closed."""
        return self._frame.number not in self._sources.open or self._channel.failure is not None

    async def until_wanted(self) -> None:
        """Return as soon as the source is wanted, or a reading is due for `fresh`. The sensor can be off meanwhile.

        Raises:
            RefusedError: The source is closed.
            ConnectionLostError: The client has ended.
        """
        self._check_open()
        while not self.wanted and (left_s := self._fresh_due_s - _clock()) > 0:
            if self._channel.stopped:
                raise ConnectionLostError("the client has been stopped", reason_code="closed")
            try:
                async with asyncio.timeout(None if left_s == math.inf else left_s):
                    await self._changed.wait()
            except TimeoutError:
                break
            self._check_open()

    async def publish(
        self,
        attributes: Publishable | None = None,
        /,
        *,
        ack: Acknowledge = "matched",
        valid_for: Duration = 0,
        key: str = "",
        **named: Any,
    ) -> int | None:
        """Add the fixed attributes to a reading, and publish the reading if it is wanted: `publish(no2=41.5)`.

        Args:
            attributes: The reading's attributes, as in `Client.publish`.
            ack: As in `Client.publish`.
            valid_for: As in `Client.publish`. Such a reading is always sent, because a subscriber may come later.
            key: As in `Client.publish`.
            **named: More attributes, as keywords.

        Returns:
            The publication's sequence number, or None if the reading was not wanted.

        Raises:
            RejectedError: The reading does not fit the announcement, or as in `Client.publish`.
            RefusedError: The source is closed.
            ConnectionLostError: The client has ended.
        """
        self._check_open()
        offer = self._offer_if_wanted(attributes, named, ack, valid_for, key)
        return None if offer is None else await self._client._send(offer)

    def _offer_if_wanted(
        self, attributes: Publishable | None, named: dict[str, Any], ack: Acknowledge, valid_for: Duration, key: str
    ) -> Offer | None:
        """Validate and encode the arguments of `publish`, or withhold the reading. Any thread may call this."""
        assert self._announced is not None, "a source is announced before it is returned"
        announcement, fixed = self._announced
        given = {**({} if attributes is None else reading_of(attributes)), **named}
        # Merged after flattening, because a nested model repeats fixed attributes such as `place.lat`.
        reading = fixed | msgspec.msgpack.decode(self._client._packer.pack(given))
        if misfit := announcement.misfit(reading):
            raise RejectedError(f"{misfit}; the source announced {self._frame.filter}")
        if not valid_for and not key and _clock() >= self._fresh_due_s:
            self._fresh_due_s = _clock() + self._fresh_s
            valid_for, key = 2 * self._fresh_s, f"fresh/{self._channel.protocol.client_id}/{self._frame.number}"
        interest = self.interest
        is_wanted = interest.wanted and (interest.filter is None or interest.filter.matches(reading))
        if not is_wanted and not valid_for and not key:
            self._withheld += 1
            return None
        return self._client._offer_of(reading, ack, valid_for, key)

    async def move(self, attributes: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Change some announced attributes, such as the grid cell of a moving sensor: `move(lat=(40.41, 40.42))`.

        The source is wanted until the cluster has answered. If the cluster refuses, the old announcement stays.

        Args:
            attributes: The attributes to add or replace, as in `Client.advertise`.
            **named: More attributes, as keywords.

        Raises:
            FilterError: An attribute is invalid.
            RefusedError: The source is closed, or the user may not publish such readings.
            ConnectionLostError: The client has ended.
        """
        self._check_open()
        former = self._attributes
        self._announce({**former, **_flat({**(attributes or {}), **named})})
        if (error := await self._refusal()) is not None:
            self._announce(former)
            raise error

    async def describe(self, details: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Report values about the source itself, for `Client.sources` and sensor selection: `describe(battery=80)`.

        The call does not wake the source, and does not wait for the broker. Details are restored after a reconnect.

        Args:
            details: Numbers, strings and bools by name. None removes a detail, and omitted names keep their values.
            **named: More details, as keywords.

        Raises:
            FilterError: A value has another type.
            ValueError: The details exceed 512 bytes.
            RefusedError: The source is closed.
            ConnectionLostError: The client has ended.
        """
        self._check_open()
        merged = self._details | _flat({**(details or {}), **named})
        card = encode_details(merged)
        if card != self._frame.card:
            self._details = {name: value for name, value in merged.items() if value is not None}
            self._frame = msgspec.structs.replace(self._frame, card=card)
            self._state.set_card(self._frame.number, card)
            self._channel.flush()  # now, so that a later request to list the sources cannot overtake it

    async def close(self) -> None:
        """Withdraw the announcement. A second call does nothing."""
        self._withdraw()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def __aiter__(self) -> AsyncIterator[Interest]:
        last = None
        while (last := await self._next(last)) is not None:
            yield last

    def __repr__(self) -> str:
        return f"Source({self._frame.filter!r}, wanted={self.wanted})"

    async def _next(self, last: Interest | None) -> Interest | None:
        """Wait until the interest differs from `last`, and return it. Return None once the source is closed."""
        while not self.closed and not self._channel.stopped:
            self._channel.check_loop()
            if self.interest != last:
                return self.interest
            await self._changed.wait()
        if self._channel.failure is not None and self._channel.failure.code != "closed":
            raise self._channel.closed_error()
        return None

    def _announce(self, attributes: dict[str, Any]) -> None:
        filter = Filter.from_tree(described(attributes))
        optional = [name for name, value in attributes.items() if is_varying(value)]
        self._attributes = attributes
        fixed = {name: attributes[name] for name in attributes if name not in optional}
        announcement = Announcement(filter.normal_form, optional, is_open=self._frame.others)
        self._frame = msgspec.structs.replace(self._frame, filter=filter.text, optional=optional)
        self._state.advertise(self._frame)
        self._announced = announcement, fixed  # last, so that no thread applies the former interest to it

    async def _refusal(self) -> KittiwakeError | None:
        """Wait for the broker's reply to the announcement, and return the error if the broker refused it."""
        while (reply := self._state.reply(self._frame.number)) is None:
            await self._changed.wait()
            self._check_open()
        return None if reply.refused is None else refusal(reply.refused)

    def _withdraw(self) -> None:
        self._sources.open.pop(self._frame.number, None)
        self._state.withdraw(self._frame.number)
        self._channel.flush_soon()
        self._wake()

    def _wake(self) -> None:
        """Wake the waiting tasks, and log a new warning from the broker."""
        self._changed.set()
        self._changed.clear()
        reply = None if self.closed else self._state.reply(self._frame.number)
        if reply is not None and reply.warning != self._warning:
            self._warning = reply.warning
            if reply.warning:
                LOG.warning("%s: source %s: %s", self._channel.protocol.client_id, self._frame.filter, reply.warning)

    def _check_open(self) -> None:
        self._raise_if_closed()
        self._channel.check_loop()

    def _raise_if_closed(self) -> None:
        if not self._channel.is_open:
            raise self._channel.closed_error()
        if self.closed:
            raise RefusedError("the source is closed", code="closed")


class ClientSources:
    """A client's open sources, and the timer that renews their lease and notices its end."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.open: dict[int, Source] = {}
        self.numbers = itertools.count()
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False
        channel.protocol.sources.clock, channel.protocol.sources.changed = _clock, self._check_soon

    def _check_soon(self) -> None:
        if self.open and not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._check)

    def _check(self) -> None:
        self._is_due = False
        if self._timer is not None:
            self._timer.cancel()
        delay_s = self.channel.protocol.sources.renew()
        self._timer = None if delay_s is None else asyncio.get_running_loop().call_later(delay_s, self._check)
        self.channel.flush_soon()
        for source in self.open.values():
            source._wake()


class AdvertisingClient(PublishingClient):
    """The part of `Client` that announces sources."""

    _sources: ClientSources

    async def advertise(
        self,
        attributes: Mapping[str, Any] | None = None,
        /,
        *,
        others: bool = False,
        fresh: Duration | None = None,
        lease: Duration = 30,
        detail: bool = False,
        **named: Any,
    ) -> Source:
        """Announce the readings that a sensor can publish, so that it can sleep while no subscription wants them.

        `advertise({"station": 28}, no2=(0, 400))` announces readings of station 28 with `no2` from 0 to 400. This
        client's own subscriptions do not wake its sources. The announcement is restored after a reconnect.

        Args:
            attributes: What each attribute can be. A plain value is fixed, and `Source.publish` adds it to each
                reading. A tuple `(low, high)` is a range, in which None is unbounded. A list has the possible values,
                and `float`, `str` or `bool` allows any value of that type. A reading may omit those that are not fixed.
            others: Whether readings may have further attributes. Any subscription to one of those wakes the source.
            fresh: Publish one reading in each such period even if none is wanted, and retain it for two periods, so
                that a subscription with `initial="valid"` gets a value while the source sleeps.
            lease: How long the source may stay silent without hearing from the cluster, from 1 second to a day.
            detail: Whether to ask which readings are wanted (`Interest.filter`). With users, the role needs
                `interest: filter`.
            **named: More attributes, as keywords.

        Returns:
            The source, normally with the cluster's first answer.

        Raises:
            FilterError: An attribute is invalid.
            RefusedError: The user may not publish such readings.
            ConnectionLostError: The client has ended.
            ValueError: `fresh` or `lease` is out of range.
        """
        lease_s, fresh_s = seconds_of(lease, "lease"), 0 if fresh is None else seconds_of(fresh, "fresh")
        if not 1 <= lease_s <= LEASE_MS_MAX / 1000:
            raise ValueError(f"lease is {lease!r}, it must be from 1 second to a day")
        if fresh is not None and not 0 < fresh_s < math.inf:
            raise ValueError(f"fresh is {fresh!r}, it must be a positive duration")
        self._channel.check_open()
        number = next(self._sources.numbers)
        frame = Advertise(number, "", others=others, lease_ms=round(1000 * lease_s), detail=detail)
        source = self._sources.open[number] = Source(self, self._sources, frame, fresh_s)
        try:
            source._announce(_flat({**(attributes or {}), **named}))
            if (error := await source._refusal()) is not None:
                raise error
        except BaseException:
            source._withdraw()
            raise
        return source


def _flat(attributes: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested mappings and models with dots and convert the values, as in a publication."""
    flat: dict[str, Any] = {}
    for name, value in attributes.items():
        value = plain_value(unpack_model(value))
        flat |= _flat(value, f"{prefix}{name}.") if isinstance(value, Mapping) else {f"{prefix}{name}": value}
    return flat


def _interest_of(answer: InterestChanged | None) -> Interest:
    if answer is None:
        return Interest()
    return Interest(answer.wanted, parse(answer.filter, WIDEST_LIMITS) if answer.filter else None, known=True)
