"""Delivers each alarm to each of its phones, at least once.

A result leaves the durable session as soon as it is stored with its recipients. If it stayed there until all had it,
one failing phone would hold up the others. Each phone with waiting messages has its own task and failure policy.

An alarm has one record and one message: the end replaces the start, here as on the phone. The end goes to the
recipients of the start, wherever the station is by then, and has nothing of the reading that caused it.

An alarm's *tag* is a digest of its condition, kind and key. A phone's *place* is its index in each alarm's `states`:
[SENT, NOT_CHOSEN, WAITING] means that the phone at place 0 has the alarm's message, and that at place 2 still needs it.
A phone whose owner's login is revoked gets one last message without alarms, and is then deleted.
"""

import asyncio
import contextlib
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import count, islice

from msgspec.structs import replace
from yarl import URL

from actors.services.sinks.alarms import alarm_of, effect_of
from actors.services.sinks.consumer import RETRY_S, SKIPPED, DeliveryError, Destination, DestinationGoneError, Progress
from actors.services.sinks.sender import ThrottledError
from actors.services.web.push.allowance import Allowance, urgency
from actors.services.web.push.audience import Audience
from actors.services.web.push.protocol import PushAddress, PushSender
from actors.services.web.push.records import NOT_CHOSEN, SENT, WAITING, Phone, PushedAlarm, PushRecords
from actors.services.web.push.services import WITNESSES, Host, Service
from cluster.client import Notification
from cluster.errors import RefusedError, RejectedError
from cluster.failure_policy import FailurePolicy
from cluster.health.verdict import PUSH_SINK
from cluster.helpers.turns import Turn, in_turns
from cluster.quota import Quota, with_reserve

PHONES_MAX = 10_000
ALARMS_MAX = 10_000
BURST, BURST_S = 10, 60.0
"""The limit and the period of a phone's `Allowance`. After a period that has spent it, one message counts the rest."""
GIVE_UP_S = 86_400.0
SEEN_STEP_S = 86_400.0  # an open map registers every few minutes, which must not cost a write each time
UNSEEN_S = 30 * 86_400.0
"""After this long without a visit, a phone can lose its place. Services accept messages for some that are long gone."""


@dataclass(slots=True)
class _Recipient:
    """A phone and the state of its deliveries. Times are on the monotonic clock."""

    phone: Phone
    host: Host
    service: Service
    waiting: int = 0  # the number of alarms whose state is WAITING for this phone
    task: asyncio.Task[None] | None = None
    queued_s: float = field(default_factory=time.monotonic)  # when its newest message began to wait
    retrying_since_s: float | None = None
    missed_s: float | None = None
    """`queued_s` at its latest dropped message, until the service is blamed for that."""
    allowance: Allowance = field(default_factory=lambda: Allowance(BURST, -math.inf))
    renewal: asyncio.Task[None] | None = None  # runs while messages wait for the next allowance
    owes_count: bool = False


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
        self._hosts: defaultdict[str | None, Host] = defaultdict(Host)
        self._services: defaultdict[URL | None, Service] = defaultdict(Service)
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
            if one.phone.seen_s is None:
                self._update(one.phone, seen_s=time.time())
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
        """Return the counts, and the stalls and losses that are not those of single phones."""
        now_s, recipients = time.monotonic(), self._recipients.values()
        by_service, stalls = defaultdict(list), [self._full_since_s or now_s]
        for one in recipients:
            by_service[one.service].append(one)
        for service, own in by_service.items():
            # If the only phone of all is stalled, no alarm reaches anybody.
            stalls += service.own_failures((one.retrying_since_s for one in own), min(WITNESSES, len(recipients)))
            is_undecided = any(one.task and not one.phone.failing_since_s for one in own)
            if not is_undecided and service.own_failures(one.missed_s for one in own):
                self._progress.last_loss = time.time()
                for one in own:
                    one.missed_s = None
        return {
            "phones": len(recipients),
            "failing_phones": sum(one.phone.failing_since_s is not None for one in recipients),
            "waiting_messages": sum(one.waiting for one in recipients),
            "stalled_s": now_s - min(stalls),
        }

    # Phones

    def find(self, endpoint: str) -> Phone | None:
        return self._recipients[endpoint].phone if endpoint in self._recipients else None

    def check_space(self, phone: Phone, per_network: int) -> Phone | None:
        """Return the phone that must make way for a new one, if any. Raises RefusedError if there is no place."""
        user = phone.owner.user
        if user or self._networks[phone.network] < per_network:
            if self._quota.take(user):
                self._quota.release(user)  # this is only a check; `_count_phone` takes the share
                return None
            own = (one.phone for one in self._recipients.values() if one.phone.owner.user == user)
            oldest = min(own, key=lambda one: one.seen_s or 0, default=None)
            if oldest and time.time() - (oldest.seen_s or 0) >= UNSEEN_S:
                return oldest
        raise RefusedError("the limit of phones is reached, in total or for this address", code="limit")

    def put(self, phone: Phone, per_network: int, *, is_tested: bool) -> None:
        """Add a phone or change its choice. `is_tested` means that a message was just accepted. Raises RefusedError."""
        known = self.find(phone.address.endpoint)
        # After a login with a new secret, the phone keeps its waiting messages and gets the ends of its alarms.
        owner = known and replace(known.owner, proof=phone.owner.proof)
        if known is None or (owner, known.address) != (phone.owner, phone.address):
            if unseen := self.check_space(phone, per_network):
                self.delete(unseen.address.endpoint)
                self._tasks.create_task(self._send_farewell(unseen))
            self.delete(phone.address.endpoint)
            phone.place, phone.serial = self._used_places.index(0), next(self._serials)
            known = self._add_phone(phone).phone
        self._update(known, owner=phone.owner, choice=phone.choice)
        if is_tested:
            self._update(known, failing_since_s=None)
        if time.time() - (known.seen_s or 0) >= SEEN_STEP_S:
            self._update(known, seen_s=time.time())

    def move(self, endpoint: str, address: PushAddress) -> None:
        """Give a phone the new address of its browser. It keeps its alarms. Raises DestinationGoneError."""
        if (former := self._recipients.get(endpoint)) is None:
            raise DestinationGoneError("the phone is no longer registered")
        self._remove_phone(former)
        self._update(former.phone, address=address, failing_since_s=None)
        recipient = self._add_phone(former.phone)
        recipient.waiting = former.waiting
        self._start_sending(recipient)

    def delete(self, endpoint: str) -> None:
        if (recipient := self._recipients.get(endpoint)) is None:
            return
        self._remove_phone(recipient)
        for alarm in self._waiting_for(recipient):
            self._end_waiting(recipient, alarm, NOT_CHOSEN)
        self.records.unsaved[Phone][recipient.phone.place] = None

    @property
    def has_recipients(self) -> bool:
        return bool(self._recipients)

    async def delete_ids(self, ids: Collection[str]) -> None:
        """Delete the phones whose endpoints have these digests."""
        async for endpoint in in_turns(list(self._recipients) if ids else []):
            if self.records.digest(endpoint) in ids:
                self.delete(endpoint)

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
        url = URL(endpoint)
        service = self._services[self.sender.allowed.entry_of(url)]
        return self._recipients.setdefault(endpoint, _Recipient(phone, self._hosts[url.host], service))

    def _remove_phone(self, recipient: _Recipient) -> None:
        del self._recipients[recipient.phone.address.endpoint]
        for task in filter(None, (recipient.task, recipient.renewal)):
            task.cancel()
        self._count_phone(recipient.phone, -1)

    def _update(self, phone: Phone, **fields: object) -> None:
        for name, value in fields.items():
            if getattr(phone, name) != value:
                setattr(phone, name, value)
                self.records.unsaved[Phone][phone.place] = phone

    async def _send_farewell(self, phone: Phone) -> None:
        self._progress.record_failure(f"sink {PUSH_SINK}", "all places are taken; the longest unseen phone was deleted")
        with contextlib.suppress(DeliveryError):
            await self.sender.post(phone.address, self.audience.farewell(phone))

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
        step = effect_of(result).step
        is_start, is_regraded = step == "start", step == "change"
        was_regraded = former is not None and former.is_regraded
        active = former.start if former and not former.is_over else None
        start = self.audience.start_of(result) if is_start else active
        if start is None:
            return False  # a ranking, or the end of an unknown alarm
        is_same = active is not None and (active.occurrence, active.severity) == (start.occurrence, start.severity)
        if is_regraded if was_regraded else is_start and is_same:
            return False  # the message would repeat the former one
        selects = self.audience.selector(start, result) if is_start else None
        # A phone that shows the former message, or has yet to get it, needs the one that replaces it.
        needs_update = (WAITING, SENT) if active else (WAITING,)
        chosen = []
        async for recipient in in_turns(list(self._recipients.values())):
            has_former = former is not None and former.state_of(recipient.phone) in needs_update
            if has_former or (selects is not None and await selects(recipient.phone)):
                chosen.append(recipient)
        # Nothing is awaited from here until the new record has replaced the former one.
        present = ((one.phone, self._recipients.get(one.phone.address.endpoint)) for one in chosen)
        chosen = [one for phone, one in present if one and one.phone is phone]  # some were deleted or moved meanwhile
        self._discard(tag)
        if not chosen:
            return former is not None
        if len(self._alarms) >= ALARMS_MAX:
            self._evict_alarm()
        states = bytearray(max(recipient.phone.place for recipient in chosen) + 1)
        for recipient in chosen:
            states[recipient.phone.place] = WAITING
            recipient.waiting, recipient.queued_s = recipient.waiting + 1, time.monotonic()
        alarm = PushedAlarm(tag, start, None if is_start else result.at, states, next(self._serials), is_regraded)
        self._alarms[tag] = self.records.unsaved[PushedAlarm][tag] = alarm
        async for recipient in in_turns(chosen):
            if recipient.renewal is None or recipient.allowance.admits(alarm):
                self._start_sending(recipient)
        return True

    def _evict_alarm(self) -> None:
        """Discard the oldest alarm for which no phone waits, or else the oldest of all."""
        sent = (tag for tag, alarm in self._alarms.items() if WAITING not in alarm.states)
        self._discard(next(sent, next(iter(self._alarms))))
        self._progress.last_loss = time.time()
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
        if alarm.is_over and WAITING not in alarm.states:
            self._discard(alarm.tag)

    def _record_loss(self, reason: str, messages: int = 1) -> None:
        self._progress.dropped += messages
        self._progress.record_failure(f"sink {PUSH_SINK}", reason)

    # Delivery

    def _start_sending(self, recipient: _Recipient) -> None:
        is_registered = self._recipients.get(recipient.phone.address.endpoint) is recipient
        if is_registered and recipient.waiting and recipient.task is None:
            recipient.task = self._tasks.create_task(self._drain(recipient))

    async def _drain(self, recipient: _Recipient) -> None:
        policy, host = FailurePolicy(1, RETRY_S, random.random, GIVE_UP_S), recipient.host
        while recipient.waiting or self.audience.is_revoked(recipient.phone.owner):
            await self.audience.zones.refresh()
            async with host.retries if recipient.retrying_since_s else host.first_attempts:
                await self._turn.wait()
                while (pause_s := host.resumes_s - time.monotonic()) > 0:
                    await asyncio.sleep(pause_s)
                alarms = self._next_alarms(recipient)
                if not alarms and not self.audience.is_revoked(recipient.phone.owner):
                    break
                delay_s = await self._attempt(recipient, alarms, policy)
            await asyncio.sleep(delay_s)
        recipient.task, recipient.retrying_since_s, recipient.owes_count = None, None, False
        if recipient.waiting and recipient.renewal is None:
            recipient.renewal = self._tasks.create_task(self._renew_allowance(recipient))

    async def _renew_allowance(self, recipient: _Recipient) -> None:
        await asyncio.sleep(max(0, recipient.allowance.ends_s - time.monotonic()))
        recipient.owes_count = recipient.allowance.is_spent and recipient.waiting > 1
        recipient.allowance, recipient.renewal = Allowance(BURST, time.monotonic() + BURST_S), None
        self._start_sending(recipient)

    def _next_alarms(self, recipient: _Recipient) -> list[PushedAlarm]:
        """Return the alarms of a phone's next message: the most urgent one that is allowed, or all for a count."""
        if recipient.renewal is None and time.monotonic() >= recipient.allowance.ends_s:
            recipient.allowance = Allowance(BURST, time.monotonic() + BURST_S)
        alarms = []
        for alarm in filter(recipient.allowance.admits, sorted(self._waiting_for(recipient), key=urgency)):
            if not self.audience.may_see(recipient.phone.owner, alarm.start):
                self._end_waiting(recipient, alarm, NOT_CHOSEN)
                self._progress.skipped += 1
                continue
            alarms.append(alarm)
            if not recipient.owes_count:
                break
        return alarms

    async def _attempt(self, recipient: _Recipient, alarms: list[PushedAlarm], policy: FailurePolicy) -> float:
        """Send the message about some alarms, and return the delay before the following attempt."""
        phone = recipient.phone
        try:
            await self.sender.post(phone.address, await self.audience.message(phone, alarms))
        except DestinationGoneError:
            self.delete(phone.address.endpoint)
            return 0.0
        except DeliveryError as error:
            now_s, since_s = time.monotonic(), phone.failing_since_s or time.time()
            if isinstance(error, ThrottledError) and phone.failing_since_s is None:
                recipient.host.record_throttling(now_s, error.retry_after_s)
            self._update(phone, failing_since_s=since_s)
            decision = policy.failed(error.failure, 1, now_s, error.retry_after_s)
            if not decision.is_dead_letter:
                recipient.retrying_since_s = recipient.retrying_since_s or now_s
                self._progress.record_failure(f"sink {PUSH_SINK}", error)
                return decision.delay_s
            if alarms:  # resending a dead letter would notify all phones again, so the loss is only counted
                start, recipient.missed_s = alarms[0].start, recipient.queued_s
                self._record_loss(f"a phone has missed {start.condition} ({start.key}): {error}", len(alarms))
            failing_s = time.time() - since_s
            works_for_others = recipient.service.accepted_s > now_s - failing_s
            if failing_s >= GIVE_UP_S and works_for_others:
                self._progress.dropped += max(0, recipient.waiting - len(alarms))
                self.delete(phone.address.endpoint)  # its push subscription is broken
                return 0.0
        else:
            policy.accepted(1)
            recipient.service.accepted_s, recipient.host.throttled = time.monotonic(), 0
            recipient.retrying_since_s = None
            self._update(phone, failing_since_s=None)
            if alarms:
                recipient.allowance.record(alarms[0])
            self._progress.delivered += 1
            self._progress.last_success = time.time()
        recipient.owes_count = False
        for alarm in alarms:
            self._end_waiting(recipient, alarm, SENT)
        if not alarms and self.audience.is_revoked(phone.owner):  # the owner may have logged in during the request
            self.delete(phone.address.endpoint)
        return 0.0
