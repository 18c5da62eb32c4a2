"""Holds back muted alarms in front of a destination.

A muted alarm's start moves from the sink's queue to the coordinator's stored state, so it delays nothing behind it.
If the alarm's end arrives meanwhile, neither is sent. Otherwise the start returns to the consumer when the mute ends.
The times of the results decide, so a sink that works off a backlog sends what it would have sent at once.

A start is *held* until it has been sent or discarded, and is *released* while it is back in the consumer's queue.

A crash may repeat a message, but loses none. A start is stored before it is acknowledged, and is marked as possibly
sent before it is sent, so that its end is not withheld. When in doubt, an alarm is sent: a mute that the coordinator
cannot report, or has no space for, has no effect.
"""

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from typing import Any

import msgspec

from actors.broker.process.beat import until_next
from actors.services.sinks.alarms import AlarmSource, alarm_of, condition_of, effect_of
from actors.services.sinks.consumer import SKIPPED, Consumer, Destination
from cluster.client import Notification
from cluster.conditions.instances import generation_of
from cluster.conditions.mutes import CACHED_S, HeldAlarm, Mute, MuteState
from cluster.errors import KittiwakeError
from cluster.helpers.turns import in_turns
from cluster.payloads.reading_time import first_accepted_s
from cluster.wire.results import STATE_NOTICES, fact_attributes

POLL_S = 0.5
ASK_S, ASK_AGAIN_S = 2.0, 5.0
"""How long an alarm waits for the list of mutes, and for how long the previous list is used if there is no reply."""
RELEASE_AGAIN_S = 900.0
"""How long a start is held again after the consumer has given up on it."""
CONTINUED_MAX = 50_000
"""How many alarms can wait for their start with a new severity. A sink that selects by severity may never get it."""


class MutingDestination(Destination):
    """Wraps a destination that takes one notification at a time.

    Args:
        sink: The sink's client id.
        report: Records a failure for the operator.
        ignores_mutes: Whether only to send the alarms that were held earlier.
    """

    def __init__(
        self, sink: str, inner: Destination, source: AlarmSource, report: Callable[[object], None], ignores_mutes: bool
    ) -> None:
        self.give_up_s = inner.give_up_s
        self.held: dict[str, HeldAlarm] = {}  # the withheld starts, by `alarm_of`
        self._sink = sink
        self._inner = inner
        self._source = source
        self._report = report
        self._ignores_mutes = ignores_mutes
        self._state, self._fresh_until_s = MuteState(), -math.inf  # the coordinator's cached reply, and its expiry
        self._unsaved: dict[str, HeldAlarm | None] = {}  # the changes to `held` since `flush`; None is a deletion
        self._next_save_s = -math.inf
        self._released: dict[str, Notification] = {}
        """The held starts that are back in the consumer's queue."""
        self._continued = OrderedDict[str, float]()
        """The times of the ends that were sent for a change of severity. The real end is owed, even during a mute."""
        self._started_s = time.time()
        self._compared_mutes: list[Mute] | None = None
        """The mutes with which all held alarms were last compared. None forces a new comparison."""
        self._asking, self._saving = asyncio.Lock(), asyncio.Lock()

    async def load(self) -> None:
        """Read the alarms that earlier runs have held. Raises KittiwakeError."""
        try:
            self._state = await self._ask_coordinator(sink=self._sink)
        except KittiwakeError:
            if self._source.selects_alarms:  # other sinks need not wait for a coordinator
                raise
        self.held = self._state.held

    def order_key(self, notification: Notification) -> object:
        return self._inner.order_key(notification)

    async def write(self, batch: Sequence[Notification]) -> int:
        (notification,) = batch
        if notification.what in STATE_NOTICES:  # the rule has lost its state, so its alarms may never end
            self._source.expect_missing_ends()
            for stale in [*self.held] if self._source.has_rule else ():
                self._discard(stale)
        if (name := alarm_of(notification)) and await self._track_and_withhold(name, notification):
            return SKIPPED
        count = await self._inner.write(batch)
        if name and self._released.get(name) is notification:
            self._discard(name)
        if name and effect_of(notification).step == "change":
            self._continued[name] = notification.at
            if len(self._continued) > CONTINUED_MAX:
                self._continued.popitem(last=False)
        return count

    async def outdated_by(self, probe: Notification, earlier: Iterable[Notification]) -> list[Notification] | None:
        """Let only an alarm's next start overtake that alarm, so that the receiver ends up with the right state."""
        if (name := alarm_of(probe)) is None:
            return []
        related = [one for one in earlier if one.what in STATE_NOTICES or alarm_of(one) == name]
        same_alarm = [one for one in related if alarm_of(one) == name]
        starts = sum(effect_of(one).step == "start" for one in same_alarm)
        if effect_of(probe).step != "start":
            return None if starts else []
        await self._refresh_mutes()
        if related and (name in self.held or self._was_muted(probe, probe)):
            return None  # a retry of the earlier end or notice would discard the held start
        return same_alarm if starts <= 1 else None  # a recovery during the probe must not outdate a long history

    async def _track_and_withhold(self, name: str, result: Notification) -> bool:
        """Update the held alarms with a start or an end, and return whether that result must not be sent now."""
        if not result.position:  # only a released start has none; its end may have discarded it since
            return self._released.get(name) is not result
        if effect_of(result).step != "start":
            return name in self.held and await self._end_held(name, result)
        await self._refresh_mutes()
        continues = self._continued.pop(name, None) == result.at
        # An alarm is held already after a redelivery, or after an end that the sink's filter does not select.
        if (held := self.held.get(name)) is None:
            if not self._was_muted(result, result):
                return False
            if self._state.is_full:
                self._report("a muted alarm was sent, because the space for held alarms is full; end some mutes")
                return False
        payload = result.payload if result.content is None and self._source.has_rule else result._payload
        may_be_sent = held.may_be_sent if held else result.redelivered or continues or self._may_continue(result)
        self._hold(name, HeldAlarm(result._run, result.sequence, payload, result._rule_facts, may_be_sent))
        if held or self._compared_mutes != self._current_mutes() or not self._mutes_of(result):
            self._hold_again(name)  # an earlier comparison does not cover this start
        return True

    def _may_continue(self, start: Notification) -> bool:
        """Return whether an earlier run may have sent the end that precedes this start at a change of severity."""
        if start.at > self._started_s or not effect_of(start).is_restated:
            return False
        was_held = self._was_muted_during(start, start.since or start.at, start.at)
        return not was_held and self._source.selects_other_severity(self._attributes(start))

    async def _end_held(self, name: str, end: Notification) -> bool:
        """Send a held start if the alarm has outlasted its mutes, and return whether to withhold the end."""
        await self._refresh_mutes()
        if (held := self.held.get(name)) is None:
            return False
        if has_outlasted := not self._was_muted(start := _start_of(held), end):
            await self._inner.write([start])  # if this fails, the end is retried, and the start is still held
        self._discard(name)
        return not (has_outlasted or held.may_be_sent or end.what == "full")  # a loss of state is always sent

    def _was_muted(self, start: Notification, end: Notification) -> bool:
        """Return whether an alarm was muted from one result to another, by the broker's clock or by the rule's.

        The two differ if the rule uses the timestamps of a device that sends late, or whose clock is wrong.
        """
        if not self._state.mutes:
            return False
        periods = (_accepted_s(start), _accepted_s(end)), (start.at, end.at)
        return any(self._was_muted_during(start, *period) for period in periods)

    def _was_muted_during(self, start: Notification, from_s: float, to_s: float) -> bool:
        return self._state.was_muted(self._attributes(start), from_s, to_s, self._source.subject, _generation(start))

    def _mutes_of(self, start: Notification) -> list[Mute]:
        if not self._state.mutes:
            return []
        return self._state.covering(self._attributes(start), time.time(), self._source.subject, _generation(start))

    def _attributes(self, start: Notification) -> dict[str, Any]:
        """Return a start's attributes as a condition publishes them. A reading cannot pass for a muted condition."""
        if not self._source.has_rule:
            return msgspec.msgpack.decode(start._payload, type=dict[str, Any])
        assert start._rule_facts is not None, "an alarm without a rule"
        return start.attributes | fact_attributes(condition_of(start) or "", "", start._rule_facts)

    def _current_mutes(self) -> list[Mute]:
        return self._state.unexpired(time.time())

    async def unmuted(self, starts: dict[str, Notification], sent: Container[str]) -> dict[str, Notification]:
        """Return the alarms that no mute covers, except the unsent ones that are still held."""
        await self._refresh_mutes()
        return {
            name: one
            async for name, one in in_turns(starts.items())
            if (name in sent or name not in self.held) and not self._mutes_of(one)
        }

    def take_back(self, notification: Notification) -> None:
        asyncio.get_running_loop().call_later(RELEASE_AGAIN_S, self._hold_again, str(alarm_of(notification)))

    def _hold_again(self, name: str) -> None:
        self._released.pop(name, None)
        self._compared_mutes = None

    def _hold(self, name: str, alarm: HeldAlarm) -> None:
        self.held[name] = self._unsaved[name] = alarm

    def _discard(self, name: str) -> None:
        if self.held.pop(name, None):
            self._unsaved[name] = None
            self._released.pop(name, None)

    async def flush(self) -> None:
        async with self._saving:
            if not self._unsaved:
                return
            await asyncio.sleep(max(0, self._next_save_s - time.monotonic()))
            changes, self._unsaved, begun_s = self._unsaved, {}, time.monotonic()
            try:
                self._state.is_full = (await self._ask_coordinator(sink=self._sink, changes=changes)).is_full
            except BaseException:
                self._unsaved = changes | self._unsaved
                raise
            # Each save rewrites the coordinator's whole state, so take only about a tenth of the coordinator's time.
            self._next_save_s = time.monotonic() + min(1.0, 9 * (time.monotonic() - begun_s))

    async def _ask_coordinator(self, **request: object) -> MuteState:
        state = await (await self._source.admin())._mute_state(**request)
        return msgspec.structs.replace(state, mutes=[]) if self._ignores_mutes else state

    async def _refresh_mutes(self) -> None:
        async with self._asking:
            if (asked_s := time.monotonic()) >= self._fresh_until_s:
                try:
                    async with asyncio.timeout(ASK_S):
                        self._state, self._fresh_until_s = await self._ask_coordinator(), asked_s + CACHED_S
                except KittiwakeError, TimeoutError:  # the coordinator is being replaced
                    self._fresh_until_s = time.monotonic() + ASK_AGAIN_S

    async def keep_releasing(self, consumer: Consumer, catch_up: Callable[[], Awaitable[None]]) -> None:
        """Return each held start to the consumer when its mutes have ended, until cancelled."""
        while True:
            await asyncio.sleep(until_next(POLL_S))
            try:
                if self.held and (unmuted := await self._no_longer_muted()):
                    await self._release(unmuted, consumer, catch_up)
            except KittiwakeError as error:
                self._compared_mutes = None
                self._report(f"muted alarms cannot be released yet: {error}")

    async def _no_longer_muted(self) -> dict[str, HeldAlarm]:
        """Return the held alarms that no mute covers any longer."""
        await self._refresh_mutes()
        if self._compared_mutes == (mutes := self._current_mutes()):
            return {}
        self._compared_mutes = mutes
        waiting = [(name, one) for name, one in self.held.items() if name not in self._released]
        return {name: one async for name, one in in_turns(waiting) if not self._mutes_of(_start_of(one))}

    async def _release(
        self, unmuted: dict[str, HeldAlarm], consumer: Consumer, catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        await catch_up()  # an alarm's end may still be in the queue
        active = await self._source.active() if self._source.misses_ends else None
        missed = set() if active is None else (unmuted.keys() & self.held.keys()) - active.keys()
        ends = await self._source.ends() if missed else {}  # the sink has not received these
        await self._refresh_mutes()
        starts = {}
        async for name, held in in_turns(unmuted.items()):
            if self.held.get(name) is not held or self._mutes_of(start := _start_of(held)):
                self._compared_mutes = None  # it was replaced, ended or muted again during the waits above
            elif name in missed and (name not in ends or self._was_muted(start, ends[name])):
                self._discard(name)
            else:
                starts[name] = self._released[name] = (active or {}).get(name, start)
                self._hold(name, msgspec.structs.replace(held, may_be_sent=True))
        await consumer.flush()  # stores `may_be_sent` before anything is sent
        consumer.add(list(starts.values()))


def _accepted_s(result: Notification) -> float:
    """Return when a result was accepted, or would have been without the delay of a gateway or link."""
    first_s = first_accepted_s(result.attributes, result.time)
    # The result of a timer or an edit repeats the stamp of an earlier reading.
    return result.time if first_s is None else max(first_s, min(result.at, result.time))


def _generation(result: Notification) -> int | None:
    """Return the generation of the condition that has published a result, or None if none of this cluster has."""
    return generation_of(result.instance) if condition_of(result) else None


def _start_of(held: HeldAlarm) -> Notification:
    return Notification(held.run, held.sequence, held.payload, (), 0, _facts=held.facts)
