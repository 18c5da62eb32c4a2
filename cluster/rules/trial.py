"""Runs a rule on recorded readings without a cluster, on the readings' own times (`kittiwake check --against`).

A rule without `at` receives each reading as if it had been published at its recorded time. A rule with `at` receives
the readings as a fast replay would send them. At the end of the recording, open periods are reported, and the other
timers fire only if they were due while the recording lasted.

With `at`, the keys' clocks may disagree, so elapsed time comes from the steps of each clock. After readings A 10:00,
B 03:00 and A 10:05, five minutes have elapsed, not seven hours. B was silent for them, so its timers fire up to 03:05.
"""

from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.rules.keys import Key
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleBudget, RuleInput, RuleLimits, RuleResult
from cluster.rules.running import RunningRule
from cluster.rules.windows import NEVER

PUBLISHER = "file"
FAR_FUTURE_US = NEVER // 2  # after the end of every period, but before NEVER, which marks a timer as unset
_END_OF_TIME_US = NEVER  # as an upper bound that includes every reading

_encode = msgspec.msgpack.Encoder().encode


class Trial:
    """One run of a rule over a recording.

    Args:
        since_us: The time of the first recorded reading or, for a rule with `at`, the present time.
    """

    def __init__(
        self,
        parsed: ParsedRule,
        since_us: int,
        limits: RuleLimits,
        budget: RuleBudget,
        context: Context,
        zones: bytes = b"",
    ) -> None:
        self.running_rule = RunningRule(parsed, since_us, limits, budget, context, zones)
        if self.running_rule.gateways is not None:
            self.running_rule.gateways.replay_until_us = _END_OF_TIME_US  # all is replay: no gateway can be asked
        self._now_us = since_us
        self._sequence = 0
        self._elapsed_us = 0  # with `at`: the event time since the recording began
        self._latest: dict[Key, tuple[int, int]] = {}
        """With `at`, for each key: (its newest timestamp, the recording's elapsed time at that reading)."""

    def wait_until(self, time_us: int) -> list[RuleResult]:
        """For a rule without `at`: advance the simulated clock, and return the results that become due."""
        self._now_us = max(self._now_us, time_us)
        return self.running_rule.advance(self._now_us) if self.running_rule.due_us <= self._now_us else []

    def take(self, attributes: dict[str, Any], publisher: str = PUBLISHER) -> list[RuleResult]:
        """Give the rule a reading that matches the filter. Raises RefusedError like `RunningRule.take`."""
        self._sequence += 1
        arrival = RuleInput(publisher, 1, self._sequence, self._now_us, _encode(attributes))
        results = self.running_rule.take(arrival, attributes, self._now_us)
        key = self.running_rule.last_key
        was_skipped = self.running_rule.skips.latest is not None
        if key is not None and not was_skipped and key in self.running_rule.clocks:
            newest_us = self.running_rule.clocks[key].newest_us
            before_us, elapsed_us = self._latest.get(key, (newest_us, self._elapsed_us))
            self._elapsed_us = max(self._elapsed_us, elapsed_us + newest_us - before_us)
            self._latest[key] = newest_us, self._elapsed_us
        return results

    def finish(self) -> list[RuleResult]:
        """Return the results that are still due at the end of the recording."""
        running_rule = self.running_rule
        has_periods = running_rule.parsed.every is not None
        if running_rule.parsed.at is None:
            for name in running_rule.gateways.known if running_rule.gateways else ():
                running_rule.confirm(name, _END_OF_TIME_US)  # no backlog can follow, so no period waits for it
            return running_rule.finish(FAR_FUTURE_US if has_periods else self._now_us)
        last_us = max((newest_us for newest_us, _ in self._latest.values()), default=0)
        results: list[RuleResult] = []
        for key, clock in list(running_rule.clocks.items()):
            if key in self._latest:
                _, elapsed_at_reading_us = self._latest[key]  # the key has been silent for the rest of the recording
                until_us = min(last_us, clock.newest_us + self._elapsed_us - elapsed_at_reading_us)
            else:
                until_us = clock.newest_us + self._elapsed_us  # listed in `expect`, or without a usable reading
            results += running_rule.flush(key, FAR_FUTURE_US if has_periods else max(until_us, clock.newest_us))
        return results
