"""The Alertmanager destination, which keeps the conditions' active alarms firing there and resolves them.

Each start and end is posted at once. Alertmanager keeps alerts only in memory, and only until their `endsAt`, so all
active alarms are also posted periodically. They come from the conditions' retained results, so the sink stores nothing,
and a restart on either side or a lost notification is repaired by a later round: one call of `resend`, which searches
the retained results.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, tzinfo
from itertools import batched
from typing import Any

import msgspec

from actors.services.sinks.alarms import AlarmSource, alarm_of, effect_of
from actors.services.sinks.consumer import SKIPPED
from actors.services.sinks.messages import TEST_PUBLISHER, is_test, iso_time, message_text
from actors.services.sinks.muting import MutingDestination
from actors.services.sinks.webhook import WebhookDestination
from cluster.client import Notification
from cluster.config.sinks import AlertmanagerSink, WebhookSink
from cluster.wire.results import NAME_ATTRIBUTE, SEVERITY_ATTRIBUTE

PATH = "api/v2/alerts"
ALERTS_PER_REQUEST = 500
TEST_S = 120.0
"""How long a test alert fires. Alertmanager sends nothing for one that ends within its `group_wait`."""
SKEW_S = 10.0
"""How far an alert's end is backdated. Alertmanager ignores an end that is in the future by its own clock."""
REPEAT_ENDS_S, REPEATED_ENDS_MAX = 300.0, 50_000
"""For how long ends are repeated, and how many. A restart of Alertmanager loses those that it has not passed on."""

type Alert = dict[str, Any]


def _identity(alert: Alert) -> str:
    return repr(alert["labels"])


def _timestamp(unix_s: float) -> str:
    return iso_time(unix_s, "milliseconds")


class AlertmanagerDestination(WebhookDestination):
    """Posts alerts to one Alertmanager. The constructor raises ConfigError."""

    def __init__(self, sink: str, settings: AlertmanagerSink, zone: tzinfo = UTC) -> None:
        super().__init__(sink, msgspec.convert(settings, WebhookSink, from_attributes=True), zone)
        self._url = (self._url / PATH).with_query(self._url.query)
        self._alert_settings = settings  # `_settings` has only the part that a webhook shares
        self._firing: dict[str, Alert] = {}  # the alerts that Alertmanager may have as firing, by `alarm_of`
        self._sharing = Counter[str]()
        """How many of those have each `_identity`. Keys that print alike, such as 55 and "55", share one alert."""
        self._ended: dict[str, tuple[Alert, float]] = {}
        """The resolved alerts by `_identity`, each with the monotonic time until which it is repeated."""
        self._changed_this_round: set[str] = set()
        """The alarms that have started or ended since the latest round began. Its search may be out of date."""
        self._unretained_starts: dict[str, Notification] = {}
        """The starts that no search has found yet. A start is never found if there was no space to retain it."""
        self._is_first_round = True
        self._has_searched = asyncio.Event()
        self._posting = asyncio.Lock()

    async def write(self, batch: Sequence[Notification]) -> int:
        (result,) = batch
        if is_test(result):
            await self._post([self._alert(result) | {"endsAt": iso_time(time.time() + TEST_S)}])
        elif (name := alarm_of(result)) is None:
            return SKIPPED
        else:
            if not (is_start := effect_of(result).step == "start"):  # an alarm from before this run may share the alert
                await self._has_searched.wait()
            async with self._posting:
                self._changed_this_round.add(name)
                if is_start:
                    self._unretained_starts[name] = result
                    await self._fire_or_resolve({name: result})
                else:  # an earlier run of the sink may have fired it, also with another severity than this run
                    self._unretained_starts.pop(name, None)
                    await self._fire_or_resolve({name: None}, [self._alert(result)])
        return 1

    async def resend(self, source: AlarmSource, muting: MutingDestination) -> None:
        """Post all active alarms, and resolve those that are muted or whose end was missed. Raises KittiwakeError."""
        # A result is delivered before it is retained, so the search can miss a start or end of this round or the last.
        changed_last_round, self._changed_this_round = self._changed_this_round, set()
        try:
            active = await source.active()
            for name in self._unretained_starts.keys() - self._changed_this_round:
                is_presumed_ended = source.misses_ends and name not in changed_last_round  # its end may never arrive
                if name in active or is_presumed_ended:
                    del self._unretained_starts[name]
            unmuted = await muting.unmuted(active | self._unretained_starts, self._firing)
        finally:
            self._has_searched.set()  # a search that keeps failing must not hold up the queue
        if self._is_first_round:  # an earlier run of the sink may have fired these, even if they are muted now
            for name in active.keys() - (unmuted.keys() & (changed_last_round | self._changed_this_round)):
                if name not in self._firing and (name not in muting.held or muting.held[name].may_be_sent):
                    self._set_firing(name, self._alert(active[name]))
            self._is_first_round = False
        # An alarm that changed lately and is not firing may have just ended, even if the search still lists it.
        names = [*(self._firing.keys() | (unmuted.keys() - changed_last_round))]
        for batch in batched(names, ALERTS_PER_REQUEST):
            async with self._posting:
                unchanged = [name for name in batch if name not in self._changed_this_round]
                await self._fire_or_resolve({name: unmuted.get(name) for name in unchanged})
        if not names:
            await self._post([])  # so that an outage is noticed before the first alarm
        await self._repeat_ends()

    async def _repeat_ends(self) -> None:
        for batch in batched([*self._ended], ALERTS_PER_REQUEST):
            async with self._posting:
                await self._post([self._ended[one][0] for one in batch if one in self._ended])
        # Ends expire only after a successful round, so they outlast a longer outage.
        self._ended = {one: end for one, end in self._ended.items() if end[1] > time.monotonic()}

    async def _fire_or_resolve(self, starts: dict[str, Notification | None], ends: Sequence[Alert] = ()) -> None:
        """Fire the alarms that have a start. Resolve those with None, and the alerts `ends`."""
        former = {name: self._firing[name] for name in starts if name in self._firing}
        firing = {name: self._alert(one) for name, one in starts.items() if one is not None}
        for name, alert in firing.items():
            self._ended.pop(_identity(alert), None)
            if name in former and former[name]["labels"] == alert["labels"]:
                alert["startsAt"] = former[name]["startsAt"]
        change = Counter(map(_identity, firing.values()))
        change.subtract(map(_identity, former.values()))
        end = _timestamp(time.time() - SKEW_S)
        # The labels identify an alert, so one with another severity does not replace the earlier alert.
        ended = {
            _identity(old): old | {"startsAt": min(old["startsAt"], end), "endsAt": end}
            for old in (*ends, *former.values())
            if not self._sharing[_identity(old)] + change[_identity(old)]
        }
        await self._post([*firing.values(), *ended.values()])
        for name in starts:
            self._set_firing(name, firing.get(name))
        self._ended |= {one: (alert, time.monotonic() + REPEAT_ENDS_S) for one, alert in ended.items()}
        while len(self._ended) > REPEATED_ENDS_MAX:
            del self._ended[next(iter(self._ended))]

    def _set_firing(self, name: str, alert: Alert | None) -> None:
        if (old := self._firing.pop(name, None)) and (others := self._sharing.pop(_identity(old)) - 1):
            self._sharing[_identity(old)] = others
        if alert is not None:
            self._firing[name] = alert
            self._sharing[_identity(alert)] += 1

    def _alert(self, result: Notification) -> Alert:
        attributes, now_s = result.attributes, time.time()
        condition = attributes.get(NAME_ATTRIBUTE) if result.number else TEST_PUBLISHER
        labels = {
            "alertname": condition,
            "severity": attributes.get(SEVERITY_ATTRIBUTE) or "warning",
            "key": attributes.get("key", ""),
            "kind": effect_of(result).kind or "when",
        }
        return {
            "labels": self._alert_settings.labels | {name: str(value) for name, value in labels.items() if value != ""},
            "annotations": {
                "summary": message_text(self._alert_settings.text, self._sink, result, zone=self._zone),
                "since": iso_time(result.since or result.at),
            },
            # Not `since`: Alertmanager does not wait for the rest of a group if its first alert is old.
            "startsAt": _timestamp(now_s),
            "endsAt": _timestamp(now_s + self._alert_settings.expires_s),
        }

    async def _post(self, alerts: list[Alert]) -> None:
        await self._sender.post(self._url, msgspec.json.encode(alerts), self._headers)
