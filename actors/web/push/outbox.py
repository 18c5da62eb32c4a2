"""Delivers each alarm to each of its phones, at least once.

A result leaves the durable session as soon as it is stored with its recipients. If it stayed there until all had it,
one failing phone would hold up the others. Each phone with waiting messages has its own task and failure policy.

An alarm has one record and one message: the end replaces the start, here as on the phone. The end goes to the
recipients of the start, wherever the station is by then, and has nothing of the reading that caused it.

An alarm's *tag* is a digest of its condition, kind and key. A phone's *place* is its index in each alarm's `states`:
[SENT, NOT_CHOSEN, WAITING] means that the phone at place 0 has the alarm's message, and that at place 2 still needs it.
A phone whose owner's login is revoked gets one last message without alarms, and is then deleted.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count, islice

from msgspec.structs import replace
from yarl import URL

from actors.sinks.alarms import STARTS, alarm_of
from actors.sinks.consumer import RETRY_S, SKIPPED, DeliveryError, Destination, DestinationGoneError, Progress
from actors.web.push.audience import Audience
from actors.web.push.protocol import PushSender
from actors.web.push.records import NOT_CHOSEN, SENT, WAITING, Phone, PushedAlarm, PushRecords
from cluster.client import Notification
from cluster.errors import RefusedError, RejectedError
from cluster.health.verdict import PUSH_SINK
from cluster.helpers.failure_policy import FailurePolicy
from cluster.helpers.quota import Quota, with_reserve
from cluster.helpers.turns import Turn, in_turns

PHONES_MAX = 10_000
ALARMS_MAX = 10_000
BURST, BURST_S = 10, 60.0
"""A phone gets this many messages within this time, and then one with the count of the rest."""
GIVE_UP_S = 86_400.0
REQUESTS_MAX = 64
"""Maximum concurrent first attempts at one host. Retries have as many, so that hanging endpoints delay no others."""


@dataclass(slots=True)
class _Host:
    """One host of a push service."""

    first_attempts: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(REQUESTS_MAX))
    retries: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(REQUESTS_MAX))
    accepted_s: float = -math.inf  # when it last accepted a message, on the monotonic clock


@dataclass(slots=True)
class _Recipient:
    """A phone and the state of its deliveries. Times are on the monotonic clock."""

    phone: Phone
    host: _Host
    waiting: int = 0  # the number of alarms whose state is WAITING for this phone
    task: asyncio.Task[None] | None = None
    failing_since_s: float | None = None  # None while its deliveries succeed
    burst: int = 0
    """The number of messages sent in the period that ends at `burst_ends_s`."""
    burst_ends_s: float = -math.inf


class PushOutbox(Destination):
    """The phones and their waiting messages. Its tasks run in `tasks`."""

    def __init__(
        self, records: PushRecords, audience: Audience, sender: PushSender, progress: Progress, tasks: asyncio.TaskGroup
    ) -> None:
        self.records, self.audience, self.sender = records, audience, sender
        self._progress = progress
        self._tasks = tasks
        self._recipients: dict[str, _Recipient] = {}  # by endpoint
        self._used_places = bytearray(with_reserve(PHONES_MAX))  # 1 at each `Phone.place` that is in use
        self._quota = Quota(PHONES_MAX)
        self._networks: Counter[str] = Counter()  # the number of anonymous phones by `Phone.network`
        self._hosts: defaultdict[str | None, _Host] = defaultdict(_Host)
        self._alarms: dict[str, PushedAlarm] = {}  # by tag, oldest first
        self._serials = count(1)
        self._turn, self._adding = Turn(), asyncio.Lock()
        self._full_since_s: float | None = None
        """Since when the cluster has had no space for the records, on the monotonic clock."""

    async def load(self) -> None:
        phones, alarms = await self.records.load(Phone), await self.records.load(PushedAlarm)
        self._serials = count(max([0, *(one.serial for one in phones), *(one.serial for one in alarms)]) + 1)
        by_place = {one.place: self._add_phone(one) async for one in in_turns(phones)}
        async for alarm in in_turns(alarms):
            self._alarms[alarm.tag], place = alarm, -1  # count each phone's waiting messages again
            while (place := alarm.states.find(WAITING, place + 1)) >= 0:
                if place in by_place and alarm.state_of(by_place[place].phone) == WAITING:
                    by_place[place].waiting += 1
                else:  # the phone has been deleted
                    self._set_state(alarm, place, NOT_CHOSEN)
        async for one in in_turns(by_place.values()):
            self._start_sending(one)

    async def save(self) -> None:
        """Store the changes. If the cluster has no space, the alarms are still sent, and the health verdict fails."""
        try:
            await self.records.save()
            self._full_since_s = None
        except RejectedError as error:
            self._full_since_s = self._full_since_s or time.monotonic()
            self._progress.record_failure(f"sink {PUSH_SINK}", f"a restart would lose the waiting messages: {error}")

    def report(self) -> dict[str, float]:
        """Return the counts, and for how long a failing host has accepted no message for any phone."""
        now_s, recipients = time.monotonic(), self._recipients.values()
        failures = ((one.failing_since_s, one.host) for one in recipients)
        stalls = (now_s - since_s for since_s, host in failures if since_s and since_s > host.accepted_s)
        waiting = sum(one.waiting for one in recipients)
        return {
            "phones": len(recipients),
            "waiting_messages": waiting,
            "stalled_s": max([now_s - (self._full_since_s or now_s), *stalls]),
        }

    # Phones

    def find(self, endpoint: str) -> Phone | None:
        return self._recipients[endpoint].phone if endpoint in self._recipients else None

    def check_space(self, phone: Phone, per_network: int) -> None:
        """Raise RefusedError unless a new phone is within the share of its user or its address."""
        user = phone.owner.user
        if (not user and self._networks[phone.network] >= per_network) or not self._quota.take(user):
            raise RefusedError("the limit of phones is reached, in total or for this address", code="limit")
        self._quota.release(user)  # this is only a check; `_count_phone` takes the share

    def put(self, phone: Phone, per_network: int) -> None:
        """Add a phone or change its choice. Raises RefusedError."""
        known = self.find(phone.address.endpoint)
        # After a login with a new secret, the phone keeps its waiting messages and gets the ends of its alarms.
        owner = known and replace(known.owner, proof=phone.owner.proof)
        if known is None or (owner, known.address) != (phone.owner, phone.address):
            self.check_space(phone, per_network)
            self.delete(phone.address.endpoint)
            phone.place, phone.serial = self._used_places.index(0), next(self._serials)
            known = self._add_phone(phone).phone
        elif (known.owner, known.choice) == (phone.owner, phone.choice):
            return
        known.owner, known.choice = phone.owner, phone.choice
        self.records.unsaved[Phone][known.place] = known

    def delete(self, endpoint: str) -> None:
        if (recipient := self._recipients.pop(endpoint, None)) is None:
            return
        for alarm in self._waiting_for(recipient):
            self._end_waiting(recipient, alarm, NOT_CHOSEN)
        if recipient.task is not None:
            recipient.task.cancel()
        self._count_phone(recipient.phone, -1)
        self.records.unsaved[Phone][recipient.phone.place] = None

    async def check_owners(self) -> None:
        """Delete the phones of removed users, and send a last message to those whose login is revoked."""
        async for endpoint in in_turns(list(self._recipients)):
            if (recipient := self._recipients.get(endpoint)) and self.audience.is_removed(recipient.phone.owner):
                self.delete(endpoint)
            elif recipient and recipient.task is None and self.audience.is_revoked(recipient.phone.owner):
                recipient.task = self._tasks.create_task(self._drain(recipient))

    def _add_phone(self, phone: Phone) -> _Recipient:
        self.delete(endpoint := phone.address.endpoint)  # a crash can leave the record of a previous owner
        self._count_phone(phone, 1)
        return self._recipients.setdefault(endpoint, _Recipient(phone, self._hosts[URL(endpoint).host]))

    def _count_phone(self, phone: Phone, change: int) -> None:
        self._used_places[phone.place] += change
        self._quota.release(phone.owner.user, -change)  # a negative release takes a share without checking the limit
        self._networks[phone.network] += 0 if phone.owner.user else change
        if not self._networks[phone.network]:
            del self._networks[phone.network]

    # Alarms

    def order_key(self, notification: Notification) -> object:
        return alarm_of(notification)

    async def write(self, batch: Sequence[Notification]) -> int:
        (result,) = batch
        if (name := alarm_of(result)) is None:
            return SKIPPED
        async with self._adding:
            self.records.verify()
            is_added = await self._queue_message(self.records.digest(name), result)
        if is_added and self._full_since_s is None:
            await self.save()
        return 1 if is_added else SKIPPED

    async def _queue_message(self, tag: str, result: Notification) -> bool:
        """Queue the message about a result, and return whether any phone is concerned."""
        former = self._alarms.get(tag)
        is_start = result.what in STARTS
        active = former.start if former and not former.ended_s else None
        start = self.audience.start_of(result) if is_start else active
        if start is None or (is_start and active and active.occurrence == start.occurrence):
            return False  # a ranking, the end of an unknown alarm, or a repeated start
        selects = self.audience.selector(start, result) if is_start else lambda _: False
        # A phone that shows the former message, or has yet to get it, needs the one that replaces it.
        needs_update = (WAITING, SENT) if active else (WAITING,)
        chosen = []
        async for recipient in in_turns(list(self._recipients.values())):
            if selects(recipient.phone) or (former and former.state_of(recipient.phone) in needs_update):
                chosen.append(recipient)
        # Nothing is awaited from here until the new record has replaced the former one.
        chosen = [one for one in chosen if self._recipients.get(one.phone.address.endpoint) is one]  # still registered
        self._discard(tag)
        if not chosen:
            return former is not None
        if len(self._alarms) >= ALARMS_MAX:
            self._evict_alarm()
        states = bytearray(max(recipient.phone.place for recipient in chosen) + 1)
        for recipient in chosen:
            states[recipient.phone.place] = WAITING
            recipient.waiting += 1
        alarm = PushedAlarm(tag, start, None if is_start else result.at, states, next(self._serials))
        self._alarms[tag] = self.records.unsaved[PushedAlarm][tag] = alarm
        async for recipient in in_turns(chosen):
            self._start_sending(recipient)
        return True

    def _evict_alarm(self) -> None:
        """Discard the oldest alarm for which no phone waits, or else the oldest of all."""
        sent = (tag for tag, alarm in self._alarms.items() if WAITING not in alarm.states)
        self._discard(next(sent, next(iter(self._alarms))))
        self._record_loss(f"over {ALARMS_MAX:,} alarms are active or waiting; the phones get no more news of one")

    def _discard(self, tag: str) -> None:
        if alarm := self._alarms.pop(tag, None):
            self.records.unsaved[PushedAlarm][tag] = None
            for recipient in self._recipients.values() if WAITING in alarm.states else ():
                recipient.waiting -= alarm.state_of(recipient.phone) == WAITING

    def _waiting_for(self, recipient: _Recipient) -> list[PushedAlarm]:
        """Return a phone's waiting alarms, oldest first. They are usually the newest, so the search starts there."""
        alarms = (alarm for alarm in reversed(self._alarms.values()) if alarm.state_of(recipient.phone) == WAITING)
        return list(islice(alarms, recipient.waiting))[::-1]

    def _end_waiting(self, recipient: _Recipient, alarm: PushedAlarm, state: int) -> None:
        if self._alarms.get(alarm.tag) is alarm:  # otherwise it was replaced during the request
            recipient.waiting -= 1
            self._set_state(alarm, recipient.phone.place, state)

    def _set_state(self, alarm: PushedAlarm, place: int, state: int) -> None:
        alarm.states[place] = state
        self.records.unsaved[PushedAlarm][alarm.tag] = alarm
        if alarm.ended_s and WAITING not in alarm.states:
            self._discard(alarm.tag)

    def _record_loss(self, reason: str, messages: int = 1) -> None:
        self._progress.dropped += messages
        self._progress.last_loss = time.time()
        self._progress.record_failure(f"sink {PUSH_SINK}", reason)

    # Delivery

    def _start_sending(self, recipient: _Recipient) -> None:
        if recipient.waiting and recipient.task is None:
            recipient.task = self._tasks.create_task(self._drain(recipient))

    async def _drain(self, recipient: _Recipient) -> None:
        policy = FailurePolicy(1, RETRY_S, random.random, GIVE_UP_S)
        if time.monotonic() >= recipient.burst_ends_s:
            recipient.burst = 0
        while recipient.waiting or self.audience.is_revoked(recipient.phone.owner):
            if recipient.burst >= BURST:
                await asyncio.sleep(max(0, recipient.burst_ends_s - time.monotonic()))
            async with recipient.host.retries if recipient.failing_since_s else recipient.host.first_attempts:
                await self._turn.wait()
                delay_s = await self._attempt(recipient, policy)
            await asyncio.sleep(delay_s)
        recipient.task = recipient.failing_since_s = None

    async def _attempt(self, recipient: _Recipient, policy: FailurePolicy) -> float:
        """Send a phone's next message, and return the delay before the following attempt."""
        phone, alarms = recipient.phone, []
        for alarm in self._waiting_for(recipient):
            if not self.audience.may_see(phone.owner, alarm.start):
                self._end_waiting(recipient, alarm, NOT_CHOSEN)
                self._progress.skipped += 1
                continue
            alarms.append(alarm)
            if recipient.burst < BURST:  # beyond the limit, one message counts all the waiting alarms
                break
        if not alarms and not self.audience.is_revoked(phone.owner):
            return 0.0
        try:
            await self.sender.post(phone.address, self.audience.message(phone, alarms))
        except DestinationGoneError:
            self.delete(phone.address.endpoint)
            return 0.0
        except DeliveryError as error:
            now_s = time.monotonic()
            recipient.failing_since_s = recipient.failing_since_s or now_s
            decision = policy.failed(error.failure, 1, now_s, error.retry_after_s)
            if not decision.is_dead_letter:
                self._progress.record_failure(f"sink {PUSH_SINK}", error)
                return decision.delay_s
            if alarms:  # resending a dead letter would notify all phones again, so the loss is only counted
                start = alarms[0].start
                self._record_loss(f"a phone has missed {start.condition} ({start.key}): {error}", len(alarms))
            works_for_others = recipient.host.accepted_s > recipient.failing_since_s
            if now_s - recipient.failing_since_s >= GIVE_UP_S and works_for_others:
                self._progress.dropped += max(0, recipient.waiting - len(alarms))
                self.delete(phone.address.endpoint)  # its push subscription is broken
                return 0.0
        else:
            policy.accepted(1)
            recipient.host.accepted_s, recipient.failing_since_s = time.monotonic(), None
            if recipient.host.accepted_s >= recipient.burst_ends_s:
                recipient.burst, recipient.burst_ends_s = 0, recipient.host.accepted_s + BURST_S
            recipient.burst += 1
            self._progress.delivered += 1
            self._progress.last_success = time.time()
        for alarm in alarms:
            self._end_waiting(recipient, alarm, SENT)
        if not alarms and self.audience.is_revoked(phone.owner):  # the owner may have logged in during the request
            self.delete(phone.address.endpoint)
        return 0.0
