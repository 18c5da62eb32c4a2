"""Runs a condition on the stored past, and reports when it would have raised an alarm for which keys.

A trial is a subscription with `since`, so the cluster's own rule engine runs it, under the permission of the client.
A rule cannot run backwards. To prefer the newest data, a trial therefore runs it on ever longer periods that end now,
and reports the longest one that it could finish.

A subscription cannot use `in_zone`. Such a trial subscribes to the readings, and runs the same engine in this process.
"""

import asyncio
import heapq
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cluster.client import Client, Subscription
from cluster.conditions.alarms import STARTS, alarm_effect
from cluster.conditions.definition import subscription_text
from cluster.config import FoldingSettings
from cluster.errors import FilterError, RefusedError
from cluster.helpers.turns import in_turns
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.printer import name_text
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.rules.durations import SECOND
from cluster.rules.keys import AttributeKey, key_values
from cluster.rules.rows import RuleBudget, RuleLimits, RuleResult
from cluster.rules.skips import REASONS
from cluster.rules.subscription import read_subscription
from cluster.rules.trial import Trial as LocalRun
from cluster.wire.results import key_text

WORK_S = 15.0
ALARMS_MAX = 10_000
"""A trial stops after this time, or after this many alarms."""
FIRST_PERIOD_S = 60.0
GROWTH_MIN, GROWTH_MAX, MARGIN = 1.5, 64, 0.7
"""The period grows by a factor in this range, chosen so that the next run needs this share of what the limits allow."""
KEYS_SHOWN: Final = 30
KEY_CHARACTERS: Final = 200


class Trial:
    def __init__(self, definition: Definition, period_s: float, settings: FoldingSettings) -> None:
        self._text = subscription_text(replace(definition, past=""))
        filter, rule = read_subscription(self._text, WIDEST_LIMITS)
        if rule is None or rule.rule not in STARTS.values():
            raise FilterError("only rules with `when` or `silent` raise alarms, so there is nothing to draw")
        self._filter, self._rule, self._zones, self._settings = filter, rule, definition.zones, settings
        # The broker reports skipped readings only periodically, which a short trial does not wait for.
        needed = [part.name for part in (rule.per.parts if rule.per else ()) if isinstance(part, AttributeKey)]
        self._needed_names = [name_text(name) for name in (*needed, rule.at) if name is not None]
        self._usable_filter = " and exists ".join((f"({filter})", *self._needed_names))
        self._period_s = period_s
        self._notes: dict[str, str] = {}
        self._began_s = time.monotonic()
        self._oldest_s = 0.0
        """The time of the period's oldest usable reading, or 0 if it is unknown."""
        self._best_run = _Run(0)
        """The longest run that has finished, or else the first one."""

    def progress(self) -> Document:
        """Return how near the trial is to its end, which is the whole period or its time limit."""
        covered = self._best_run.period_s / self._period_s if self._best_run.is_complete and self._period_s else 0
        return {"share": min(max(covered, (time.monotonic() - self._began_s) / WORK_S), 1)}

    async def run(self, client: Client) -> Document:
        """Return the alarms of the keys that have the most, with the totals. Raises KittiwakeError."""
        limit = f"{WORK_S:g} s"
        async with client:
            with suppress(TimeoutError):
                async with asyncio.timeout(WORK_S):
                    limit = await self._run_growing_periods(client)
        run = self._best_run
        if limit:
            self._notes["stop"] = f"A trial is stopped after {limit}, so this one covers only a part of the period."
        busiest = heapq.nlargest(KEYS_SHOWN, run.spans.items(), key=lambda item: len(item[1]))
        # A key in `expect` can be silent before the oldest reading.
        first_s = min([self._oldest_s, *(spans[0][0] or 0 for spans in run.spans.values())])
        from_s = max(run.until_s - run.period_s, first_s)
        return {
            "period_s": self._period_s,
            "until_s": run.until_s,
            "covered": {"from_s": from_s, "to_s": max(run.reached_s, from_s)},
            "complete": not limit,
            "alarms": run.alarms,
            "keys": len(run.spans),
            "devices": len({key[:-1] if self._zones and isinstance(key, tuple) else key for key in run.spans}),
            "rows": [{"key": _key_text(key), "spans": spans} for key, spans in busiest],
            "notes": [*self._notes.values(), *run.notes.values()],
        }

    async def _run_growing_periods(self, client: Client) -> str:
        """Run the rule on ever longer periods. Return the limit that prevents the whole period, or ""."""
        stored_s, period_s = await self._find_oldest_age_s(client), FIRST_PERIOD_S
        former, former_cost_s = _Run(0), 0.0
        while True:
            run, began_s = _Run(self._period_s if period_s >= stored_s else period_s), time.monotonic()
            if not self._best_run.is_complete:
                self._best_run = run
            await (self._compute_alarms if self._zones else self._collect_alarms)(client, run)
            if not run.is_complete:
                return f"{ALARMS_MAX:,} alarms"
            self._best_run, now_s = run, time.monotonic()
            if period_s >= stored_s:
                return ""
            # Older data are assumed to resemble the part that this run has added. The average would overrate a burst.
            cost_s = now_s - began_s
            # `by_time` and `by_alarms` are the numbers of further such parts that fit within each limit.
            by_time = (MARGIN * (self._began_s + WORK_S - now_s) - cost_s) / max(cost_s - former_cost_s, 0.001)
            by_alarms = (MARGIN * ALARMS_MAX - run.alarms) / max(run.alarms - former.alarms, 1)
            growth = 1 + min(by_time, by_alarms) * (1 - former.period_s / period_s)
            former, former_cost_s = run, cost_s
            # Even a run that is unlikely to fit is tried, because older data may be sparser, and a failure is harmless.
            period_s *= min(max(growth, GROWTH_MIN), GROWTH_MAX)

    async def _find_oldest_age_s(self, client: Client) -> float:
        """Return the age of the period's oldest usable reading, or the whole period if the search takes too long."""
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(WORK_S / 3),
                await self._subscribe(client, self._usable_filter, self._period_s) as readings,
            ):
                if oldest := await readings.take(1):
                    self._oldest_s = oldest[0].time
                    return min(time.time() - self._oldest_s, self._period_s)
                # A misspelt attribute must not look like a quiet week.
                having = "".join(f" and has {name}" for name in self._needed_names)
                self._notes["empty"] = f"No reading of this period matches the filter{having}. Check the names."
                return 0
        return self._period_s

    async def _collect_alarms(self, client: Client, run: _Run) -> None:
        """Collect the rule's results, up to ALARMS_MAX alarms."""
        async with await self._subscribe(client, self._text, run.period_s) as results:
            while notifications := await results.take():
                async for one in in_turns(notifications):
                    if run.alarms >= ALARMS_MAX and alarm_effect(one.what).step == "start":
                        return
                    run.add(one.what, one.per, one.at, one.attributes)
                    run.reached_s = min(max(run.reached_s, one.time), run.until_s)
            run.complete(results.skipped)

    async def _compute_alarms(self, client: Client, run: _Run) -> None:
        """Run the rule on the stored readings, up to ALARMS_MAX alarms."""
        settings, has_own_times = self._settings, self._rule.at is not None
        limits = RuleLimits(settings.keys, settings.parts, settings.forget_s * SECOND)
        since_us = round((run.until_s if has_own_times else run.reached_s) * SECOND)
        budget = RuleBudget(settings.client_keys, settings.client_bytes)
        engine = LocalRun(self._rule, since_us, limits, budget, {}, self._zones)

        def add(results: list[RuleResult]) -> None:
            for one in results:
                run.add(one.what, one.key and tuple(key_values(one.key)), one.at_us / SECOND, one.values or {})

        async with await self._subscribe(client, self._filter, run.period_s) as readings:
            while notifications := await readings.take():
                async for one in in_turns(notifications):
                    if run.alarms >= ALARMS_MAX:
                        return
                    add([] if has_own_times else engine.wait_until(round(one.time * SECOND)))
                    add(engine.take(one.attributes, one.publisher))
                    run.reached_s = min(max(run.reached_s, one.time), run.until_s)
        add([] if has_own_times else engine.wait_until(round(run.until_s * SECOND)))
        add(engine.finish())
        run.complete(reason for reason, *_ in engine.running_rule.skips.take())

    async def _subscribe(self, client: Client, text: str, period_s: float) -> Subscription:
        try:
            return await client.subscribe(text, since=period_s, before="now", partial="gap" in self._notes, wakes=False)
        except RefusedError as error:
            if error.code != "incomplete" or "gap" in self._notes:
                raise
            self._notes["gap"] = f"Alarms may be missing: {error.reason}."
            return await self._subscribe(client, text, period_s)


class _Run:
    """The alarms of one run of the rule on the last `period_s` seconds."""

    def __init__(self, period_s: float) -> None:
        self.period_s, self.until_s = period_s, time.time()
        self.reached_s = self.until_s - period_s
        self.is_complete = False
        self.notes: dict[str, str] = {}
        self.spans: dict[object, list[list[float | None]]] = {}
        """The start and end of each alarm, by key. The end is None while the alarm is active."""
        self._open: dict[tuple[object, str], list[float | None]] = {}
        self.alarms = 0

    def complete(self, skipped: Iterable[str]) -> None:
        self.notes |= {reason: f"The rule skipped readings: {REASONS.get(reason, reason)}." for reason in skipped}
        self.is_complete, self.reached_s = True, self.until_s

    def add(self, what: str, key: object, at_s: float, attributes: Mapping[str, object]) -> None:
        step, kind, _ = alarm_effect(what)
        if step == "start":
            span = self._open[key, kind] = [at_s, None]
            self.spans.setdefault(key, []).append(span)
            self.alarms += 1
        elif step == "end" and (key, kind) in self._open:
            self._open.pop((key, kind))[1] = at_s
        elif what == "restarted":  # after a lost connection, the rule runs on the whole period again
            self.spans, self._open, self.alarms = {}, {}, 0
        elif what in ("full", "ended"):
            self.notes["limit"] = f"Alarms may be missing: {attributes.get('reason', 'the rule has ended')}."


def _key_text(key: object) -> str:
    parts = () if key is None else key if isinstance(key, tuple) else (key,)
    return key_text(parts)[:KEY_CHARACTERS]
