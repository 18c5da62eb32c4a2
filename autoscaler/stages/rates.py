"""Prevents flapping, by three stages in this order:

    stabilisation  grow to the smallest size proposed in the scale-up window, and shrink to the largest size in the
                   scale-down window. Recurring peaks extend the scale-down window, and a surge restarts it
    delay          require a change in the same direction to be proposed continuously for some time
    rate           limit the change per period, relative to the size at the period's start

Stabilisation and rates follow the Kubernetes HorizontalPodAutoscaler, and delays follow Ray Serve. The state is not
persisted, so after a restart a scale-in waits for the full window and delay.
"""

import math
from collections import deque
from typing import Final, NamedTuple

from autoscaler.inputs.history import FRESH, SURGE
from autoscaler.policy import LayerPolicy, Scaling

HOLD: Final = 1.5
"""The delay of a scale-in, as a multiple of the time between recurring peaks. It exceeds 1 to allow for a late peak."""


class _Rate(NamedTuple):
    at_s: float
    rate: float


class _Proposed(NamedTuple):
    at_s: float
    size: int


class Peaks:
    """Detects recurring load peaks, and extends the scale-down window to keep capacity between them.

    If a released size is needed again within `hold_s`, the window becomes HOLD times that interval, at most `hold_s`.
    It reverts once the extension has had no effect for `hold_s`. All layers share one instance.
    """

    def __init__(self, hold_s: float) -> None:
        self.hold_s = hold_s
        self.interval_s = 0.0
        """Seconds between two peaks, or 0 if no recurring peaks were detected."""
        self._last_effect_s = 0.0

    @property
    def window_s(self) -> float:
        """How long to delay a scale-in so that capacity lasts until the next load peak, or 0 if peaks do not recur."""
        return min(HOLD * self.interval_s, self.hold_s)

    def record_recurrence(self, now_s: float, interval_s: float) -> None:
        """Record a recurring peak: a layer has grown back to a size that it last needed `interval_s` ago."""
        if interval_s <= self.hold_s:
            self.interval_s = max(self.interval_s, interval_s)
            self._last_effect_s = now_s

    def expire_if_unused(self, now_s: float, delays_scale_in: bool) -> None:
        """Stop expecting recurring load peaks once they have not delayed any scale-in for `hold_s`."""
        if delays_scale_in:
            self._last_effect_s = max(self._last_effect_s, now_s)
        elif now_s - self._last_effect_s > self.hold_s:
            self.interval_s = 0.0


class Rise:
    """Detects a surge in load, which restarts the waiting time before a scale-in. All layers share one instance.

    A surge is a rate above SURGE times the window's maximum, so bursts that recur within the window do not count.

    Args:
        window_s: The longest scale-down window plus its delay.
        look_back_s: The minimum age of the rates that the latest rates are compared with.
    """

    def __init__(self, window_s: float, look_back_s: float) -> None:
        self.at_s = -math.inf
        """Time of the last surge."""
        self._window_s, self._look_back_s = window_s, look_back_s
        self._newest: deque[float] = deque(maxlen=FRESH)
        self._recent_rates: deque[_Rate] = deque()
        self._past_maxima: deque[_Rate] = deque()
        """A monotonic queue of (time, publication rate) from before the look-back period, highest rate first."""

    def add(self, now_s: float, rate: float | None) -> None:
        """Record one interval's publication rate, or None if it is missing."""
        if rate is None:
            return
        self._newest.append(rate)
        sustained = min(self._newest)  # a single high rate may just be catching up after a low one
        self._recent_rates.append(_Rate(now_s, sustained))
        while self._recent_rates[0].at_s <= now_s - self._look_back_s:
            sample = self._recent_rates.popleft()
            while self._past_maxima and self._past_maxima[-1].rate <= sample.rate:
                self._past_maxima.pop()
            self._past_maxima.append(sample)
        while self._past_maxima and self._past_maxima[0].at_s <= now_s - self._window_s:
            self._past_maxima.popleft()
        if self._past_maxima and sustained > SURGE * self._past_maxima[0].rate:
            self.at_s = now_s


class Stabilization:
    """Applies the scale-up and scale-down stabilisation windows to a layer's proposed sizes."""

    def __init__(self, policy: LayerPolicy, peaks: Peaks | None = None, rise: Rise | None = None) -> None:
        self.peaks = Peaks(0.0) if peaks is None else peaks
        self.rise = Rise(0.0, 0.0) if rise is None else rise
        self.up_s = policy.behavior.scale_up.stabilization_window_s
        self._configured_down_s = policy.behavior.scale_down.stabilization_window_s
        self._lows: deque[_Proposed] = deque()
        self._highs: deque[_Proposed] = deque()
        """The proposals that can still be a window's minimum and maximum: after 5, 2, 4, 3 these are 2 3 and 5 4 3."""
        self._needed_s: dict[int, float] = {}
        """When the layer last needed each of the sizes that it has scaled in from."""
        self._first_proposal: tuple[float, int] | None = None
        """The time and the layer's size at the first evaluation, which make a new autoscaler wait before resizing."""

    @property
    def down_s(self) -> float:
        """The current scale-down window, including any extension for recurring peaks."""
        return max(self._configured_down_s, self.peaks.window_s)

    def apply(self, now_s: float, size: int, wanted: int) -> int:
        """Record the proposed size `wanted`, and return the size that the stabilisation windows allow."""
        if self._first_proposal is None:
            self._first_proposal = (now_s, size)
        self._remember(now_s, wanted)
        lowest = min([wanted, *(old for at, old in (self._first_proposal, *self._lows) if at > now_s - self.up_s)])
        wanted = max(wanted, size) if self.risen_s(now_s) is not None else wanted
        highest = self._highest(now_s, wanted, self.down_s)
        without_peaks = self._highest(now_s, wanted, self._configured_down_s)
        self.peaks.expire_if_unused(now_s, min(size, highest) > min(size, without_peaks))
        return min(max(size, lowest), highest)

    def risen_s(self, now_s: float) -> float | None:
        """Return the seconds since the last load surge, or None if it was too long ago to delay a scale-in."""
        ago = now_s - self.rise.at_s
        return ago if ago < self._configured_down_s or not ago else None

    def changed(self, now_s: float, size: int, by: int) -> None:
        """Record that the layer's size changed by `by` to `size`, whether automatically or manually."""
        for level in range(size + 1, size - by + 1):  # sizes released by a scale-in
            times = [at for at, wanted in self._highs if wanted >= level]
            if times:
                self._needed_s[level] = max(times)
        for level in range(size - by + 1, size + 1):  # sizes added by a scale-out
            if level in self._needed_s:
                self.peaks.record_recurrence(now_s, now_s - self._needed_s.pop(level))

    def _remember(self, now_s: float, wanted: int) -> None:
        while self._lows and self._lows[-1].size >= wanted:
            self._lows.pop()
        while self._highs and self._highs[-1].size <= wanted:
            self._highs.pop()
        self._lows.append(_Proposed(now_s, wanted))
        self._highs.append(_Proposed(now_s, wanted))
        while self._lows[0].at_s <= now_s - self.up_s and len(self._lows) > 1:
            self._lows.popleft()
        while self._highs[0].at_s <= now_s - max(self._configured_down_s, self.peaks.hold_s) and len(self._highs) > 1:
            self._highs.popleft()

    def _highest(self, now_s: float, wanted: int, window_s: float) -> int:
        assert self._first_proposal is not None, "asked for while applying"
        return max([wanted, *(old for at, old in (self._first_proposal, *self._highs) if at > now_s - window_s)])


class Delay:
    """Holds a size change back until the same direction has been proposed for the configured delay."""

    def __init__(self, policy: LayerPolicy) -> None:
        self._up_s = policy.upscale_delay_s
        self._down_s = policy.downscale_delay_s
        self._direction = 0
        self._since_s = 0.0

    def apply(self, now_s: float, size: int, wanted: int, needed_since_s: float = math.inf) -> tuple[int, float]:
        """Return `size` and the remaining seconds while the delay lasts, and afterwards `wanted` and 0.

        Args:
            needed_since_s: Since when growth is now known to have been needed, although it was not proposed yet.
        """
        direction = (wanted > size) - (wanted < size)
        if direction != self._direction:
            self._direction, self._since_s = direction, now_s
        if not direction:
            return size, 0.0
        due_s = min(self._since_s, needed_since_s) + self._up_s if direction > 0 else self._since_s + self._down_s
        left = due_s - now_s
        return (size, left) if left > 1e-9 else (wanted, 0.0)

    def reset(self) -> None:
        self._direction = 0


class Rates:
    """Limits a layer's size change per period. Manual resizes count towards the limit too."""

    def __init__(self, policy: LayerPolicy) -> None:
        self._behavior = policy.behavior
        periods = [
            rate.period_s for one in (self._behavior.scale_up, self._behavior.scale_down) for rate in one.policies
        ]
        self._keep_s = max(periods, default=0.0)
        self._changes: deque[tuple[float, int]] = deque()  # (time, change in size)

    def changed(self, now_s: float, by: int) -> None:
        self._changes.append((now_s, by))
        while self._changes and self._changes[0][0] <= now_s - self._keep_s:
            self._changes.popleft()

    def apply(self, now_s: float, size: int, wanted: int) -> int:
        """Return the size closest to `wanted` that the rate limits allow now."""
        if wanted > size:
            return max(size, min(wanted, self._limit(now_s, size, self._behavior.scale_up, 1)))
        if wanted < size:
            return min(size, max(wanted, self._limit(now_s, size, self._behavior.scale_down, -1)))
        return wanted

    def _limit(self, now_s: float, size: int, scaling: Scaling, sign: int) -> int:
        """Return the largest (`sign` 1) or smallest (`sign` -1) size that the rate limits allow now."""
        if scaling.select_policy == "disabled":
            return size
        limits = []
        for rate in scaling.policies:
            start = size - sum(by for at, by in self._changes if at > now_s - rate.period_s)
            change = rate.value if rate.type == "replicas" else start * rate.value / 100
            limit = start + sign * change
            limits.append(math.ceil(limit - 1e-9) if sign > 0 else max(0, math.floor(limit + 1e-9)))
        if not limits:
            return size + sign * (1 << 20)  # unlimited
        farthest = scaling.select_policy == "max"
        return max(limits) if farthest == (sign > 0) else min(limits)
