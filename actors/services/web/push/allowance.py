"""Limits the messages to one phone, without letting one alarm or the less severe ones hide another."""

from collections import Counter

from actors.services.web.push.records import PushedAlarm

SHARES = 5
"""One alarm gets one of this many shares of the limit, and one more message if that is a start."""


def urgency(alarm: PushedAlarm) -> tuple[bool, int]:
    """Return a sort key that puts active alarms before ended ones, and then the most severe first."""
    return bool(alarm.ended_s), -alarm.severity


class Allowance:
    """The messages that a phone has been sent in one period."""

    def __init__(self, limit: int, ends_s: float) -> None:
        self.ends_s = ends_s  # on the monotonic clock
        self._limit = limit
        self._by_level: Counter[int] = Counter()
        self._by_alarm: Counter[tuple[str, int]] = Counter()  # by tag and severity, so that an escalation passes

    @property
    def is_spent(self) -> bool:
        return self._by_level.total() >= self._limit

    def admits(self, alarm: PushedAlarm) -> bool:
        """Return whether an alarm's message may be sent now. Only messages that are as severe count against it."""
        # The additional start leaves a flapping alarm on the screen as active, not as ended.
        share = self._limit // SHARES + (not alarm.ended_s)
        used = sum(count for level, count in self._by_level.items() if level >= _level(alarm))
        return used < self._limit and self._by_alarm[alarm.tag, alarm.severity] < share

    def record(self, alarm: PushedAlarm) -> None:
        self._by_level[_level(alarm)] += 1
        self._by_alarm[alarm.tag, alarm.severity] += 1


def _level(alarm: PushedAlarm) -> int:
    return 0 if alarm.ended_s else alarm.severity
