"""Keeps a layer from changing its size all the time: stabilisation, delay, and rate, in this order.

Stabilisation and rates are those of the Kubernetes HorizontalPodAutoscaler, the delays those of Ray Serve:

    stabilisation  growth takes the smallest size wanted in its window, a shrink the largest one in its own window. That
                   of shrinking becomes longer for peaks that recur, and begins anew when the load rises
    delay          the size must have had to change in the same direction for so long, without a break
    rate           limits the change within each period, counted from the size at its beginning

All state begins with the present size: after a restart a shrink waits a whole window and a whole delay.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from autoscaler.inputs.history import FRESH, SURGE
from autoscaler.policy import LayerPolicy, Scaling

HOLD: Final = 1.5
"""A size is held for so many intervals between two peaks: one may come later than the others."""


class Peaks:
    """Notices peaks that recur, and makes the window of shrinking so long that sizes are held from one to the next.

    When a size that was given up is needed again within hold_s, the policy's window was too short. From then on it is
    HOLD times the interval between the two needs, at most hold_s. When the longer window has made no difference for
    hold_s, the policy's own counts again. Peaks are of the load, so all layers share this object.
    """

    def __init__(self, hold_s: float) -> None:
        self.hold_s = hold_s
        self.interval_s = 0.0
        """Between two peaks; 0 while none are known to recur."""
        self._mattered_s = 0.0

    @property
    def window_s(self) -> float:
        """The window of shrinking that reaches from one peak to the next; 0 if none recur."""
        return min(HOLD * self.interval_s, self.hold_s)

    def taken_back(self, now_s: float, interval_s: float) -> None:
        """A size that had been given up is back. interval_s: since it was last wanted."""
        if interval_s <= self.hold_s:
            self.interval_s = max(self.interval_s, interval_s)
            self._mattered_s = now_s

    def matters(self, now_s: float, layer_held: bool) -> None:
        """Note whether the longer window has kept a layer from shrinking."""
        if layer_held:
            self._mattered_s = max(self._mattered_s, now_s)
        elif now_s - self._mattered_s > self.hold_s:
            self.interval_s = 0.0


class Rise:
    """Notices when the load rises above everything that a shrink was judged by; then its window begins anew.

    The load rises when its newest rates are SURGE times the largest one of the window. Bursts that recur within the
    window are part of it, and delay nothing. All layers share this object.

    window_s:    how long a shrink is judged.
    look_back_s: the newest rates are compared with those that are at least so old.
    """

    def __init__(self, window_s: float, look_back_s: float) -> None:
        self.at_s = -math.inf
        """When the load was last seen to rise."""
        self._window_s, self._look_back_s = window_s, look_back_s
        self._newest: deque[float] = deque(maxlen=FRESH)
        self._young: deque[tuple[float, float]] = deque()
        self._most: deque[tuple[float, float]] = deque()
        """Of the older rates those with no larger one after them; the first is the largest of the window."""

    def add(self, now_s: float, rate: float | None) -> None:
        """Take in the publication rate of one interval, None if it is missing."""
        if rate is None:
            return
        self._newest.append(rate)
        late = min(self._newest)  # a single large one may only make up for a small one before
        self._young.append((now_s, late))
        while self._young[0][0] <= now_s - self._look_back_s:
            one = self._young.popleft()
            while self._most and self._most[-1][1] <= one[1]:
                self._most.pop()
            self._most.append(one)
        while self._most and self._most[0][0] <= now_s - self._window_s:
            self._most.popleft()
        if self._most and late > SURGE * self._most[0][1]:
            self.at_s = now_s


class Stabilization:
    """The sizes that were wanted for a layer lately, and what the windows leave of a new one."""

    def __init__(self, policy: LayerPolicy, peaks: Peaks | None = None, rise: Rise | None = None) -> None:
        self.peaks = Peaks(0.0) if peaks is None else peaks
        self.rise = Rise(0.0, 0.0) if rise is None else rise
        self.up_s = policy.behavior.scale_up.stabilization_window_s
        self._down_s = policy.behavior.scale_down.stabilization_window_s
        self._lows: deque[tuple[float, int]] = deque()
        self._highs: deque[tuple[float, int]] = deque()
        """Sizes with no smaller (larger) one after them, which is enough to find the extreme of any window."""
        self._needed_s: dict[int, float] = {}
        """For each size that was given up by shrinking, when it was last wanted."""
        self._begun: tuple[float, int] | None = None
        """Time and size at the first call; this size counts as one that was wanted."""

    @property
    def down_s(self) -> float:
        """The window of shrinking, as it is now."""
        return max(self._down_s, self.peaks.window_s)

    def apply(self, now_s: float, size: int, wanted: int) -> int:
        """Remember the size that is wanted; return the one that the windows allow."""
        if self._begun is None:
            self._begun = (now_s, size)
        self._remember(now_s, wanted)
        lowest = min([wanted, *(old for at, old in (self._begun, *self._lows) if at > now_s - self.up_s)])
        wanted = max(wanted, size) if self.risen_s(now_s) is not None else wanted
        highest = self._highest(now_s, wanted, self.down_s)
        own = self._highest(now_s, wanted, self._down_s)
        self.peaks.matters(now_s, min(size, highest) > min(size, own))
        return min(max(size, lowest), highest)

    def risen_s(self, now_s: float) -> float | None:
        """Return how long ago the load rose, None if shrinking does not have to wait for it."""
        ago = now_s - self.rise.at_s
        return ago if ago < self._down_s or not ago else None

    def changed(self, now_s: float, size: int, by: int) -> None:
        """The size has changed by `by` and is `size` now, whoever asked for it."""
        for level in range(size + 1, size - by + 1):  # given up
            times = [at for at, wanted in self._highs if wanted >= level]
            if times:
                self._needed_s[level] = max(times)
        for level in range(size - by + 1, size + 1):  # taken, perhaps back
            if level in self._needed_s:
                self.peaks.taken_back(now_s, now_s - self._needed_s.pop(level))

    def _remember(self, now_s: float, wanted: int) -> None:
        while self._lows and self._lows[-1][1] >= wanted:
            self._lows.pop()
        while self._highs and self._highs[-1][1] <= wanted:
            self._highs.pop()
        self._lows.append((now_s, wanted))
        self._highs.append((now_s, wanted))
        while self._lows[0][0] <= now_s - self.up_s and len(self._lows) > 1:
            self._lows.popleft()
        while self._highs[0][0] <= now_s - max(self._down_s, self.peaks.hold_s) and len(self._highs) > 1:
            self._highs.popleft()

    def _highest(self, now_s: float, wanted: int, window_s: float) -> int:
        assert self._begun is not None, "asked for while applying"
        return max([wanted, *(old for at, old in (self._begun, *self._highs) if at > now_s - window_s)])


class Delay:
    """Lets a change through when it has been wanted in the same direction for long enough."""

    def __init__(self, policy: LayerPolicy) -> None:
        self._up_s = policy.upscale_delay_s
        self._down_s = policy.downscale_delay_s
        self._direction = 0
        self._since_s = 0.0

    def apply(self, now_s: float, size: int, wanted: int) -> tuple[int, float]:
        """Return `wanted`, or `size` while the change has to wait; and the seconds left."""
        direction = (wanted > size) - (wanted < size)
        if direction != self._direction:
            self._direction, self._since_s = direction, now_s
        if not direction:
            return size, 0.0
        left = (self._up_s if direction > 0 else self._down_s) - (now_s - self._since_s)
        return (size, left) if left > 1e-9 else (wanted, 0.0)

    def reset(self) -> None:
        """The size has changed: the next change waits its whole delay."""
        self._direction = 0


class Rates:
    """Limits how much a layer's size changes within a period, whoever asks for it."""

    def __init__(self, policy: LayerPolicy) -> None:
        self._behavior = policy.behavior
        periods = [
            rate.period_s for one in (self._behavior.scale_up, self._behavior.scale_down) for rate in one.policies
        ]
        self._keep_s = max(periods, default=0.0)
        self._changes: deque[tuple[float, int]] = deque()

    def changed(self, now_s: float, by: int) -> None:
        """The size has changed by so many."""
        self._changes.append((now_s, by))
        while self._changes and self._changes[0][0] <= now_s - self._keep_s:
            self._changes.popleft()

    def apply(self, now_s: float, size: int, wanted: int) -> int:
        """Return `wanted`, or the size nearest to it that is allowed now."""
        if wanted > size:
            return max(size, min(wanted, self._limit(now_s, size, self._behavior.scale_up, 1)))
        if wanted < size:
            return min(size, max(wanted, self._limit(now_s, size, self._behavior.scale_down, -1)))
        return wanted

    def _limit(self, now_s: float, size: int, scaling: Scaling, sign: int) -> int:
        """Return the farthest size that is allowed now; sign: 1 to grow, -1 to shrink."""
        if scaling.select_policy == "disabled":
            return size
        limits = []
        for rate in scaling.policies:
            start = size - sum(by for at, by in self._changes if at > now_s - rate.period_s)
            change = rate.value if rate.type == "replicas" else start * rate.value / 100
            limit = start + sign * change
            limits.append(math.ceil(limit - 1e-9) if sign > 0 else max(0, math.floor(limit + 1e-9)))
        if not limits:
            return size + sign * (1 << 20)
        farthest = scaling.select_policy == "max"
        return max(limits) if farthest == (sign > 0) else min(limits)
