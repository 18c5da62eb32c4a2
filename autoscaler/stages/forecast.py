"""Forecasts the publication rate, so that a layer can grow before the load arrives. It never shrinks a layer.

    linear          least-squares trend over the look-back period, ignored unless statistically significant
    holt_winters    additive level, trend and season of BINS bins. Uses `linear` during the first season, and then
                    the larger of both forecasts, to catch a peak that comes early
    schedule        only the minimum sizes of the policy's cron schedule
    none            no forecast

Sources: Holt (1957); Winters, Management Science 6 (1960).
"""

import math
from collections import deque
from collections.abc import Sequence
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from autoscaler.cron import Cron, parse_cron
from autoscaler.policy import ForecastPolicy, Scheduled
from cluster.errors import ConfigError

BINS: Final = 288
"""Number of time bins per load cycle (Holt-Winters season): 5 minutes each for a season of one day."""

LEVEL: Final = 0.3
TREND: Final = 0.01
SEASON: Final = 0.2
"""The Holt-Winters smoothing factors for level, trend and season."""

SIGNIFICANT: Final = 4.5
"""The z-score above which a change in the publication rate counts as a trend instead of noise.

It gives one false positive in 150,000 evaluations. A threshold of 3 would find a trend in noise every 15 minutes at one
evaluation per two seconds.
"""

LEAST_POINTS: Final = 5
MAX_POINTS: Final = 4096
"""Minimum and maximum number of samples for a linear trend."""

BOUND: Final = 2.0
"""A forecast is capped at this multiple of the peak rate in the look-back period or season."""


class Linear:
    """Forecasts the rate by linear regression over a sliding window."""

    def __init__(self, period_s: float) -> None:
        self.period_s = period_s
        self._points: deque[tuple[float, float]] = deque(maxlen=MAX_POINTS)

    def add(self, at_s: float, rate: float) -> None:
        """Add a rate sample. Timestamps must not decrease."""
        self._points.append((at_s, rate))
        while self._points[0][0] < at_s - self.period_s:
            self._points.popleft()

    def ahead(self, now_s: float, horizon_s: float) -> float | None:
        """Return the trend line's peak rate in the next `horizon_s` seconds, or None if there are too few samples."""
        points = [(at, rate) for at, rate in self._points if at >= now_s - self.period_s]
        count = len(points)
        if count < LEAST_POINTS:
            return None
        mean_s = sum(at for at, _ in points) / count
        mean = sum(rate for _, rate in points) / count
        spread = sum((at - mean_s) ** 2 for at, _ in points)
        if spread <= 0:
            return mean
        slope = sum((at - mean_s) * (rate - mean) for at, rate in points) / spread
        squared_residuals = sum((rate - mean - slope * (at - mean_s)) ** 2 for at, rate in points)
        error = math.sqrt(squared_residuals / (count - 2) / spread)
        if _z_score(slope, error, count - 2) <= SIGNIFICANT:
            return mean
        ends = [mean + slope * (at - mean_s) for at in (now_s, now_s + horizon_s)]
        greatest = max(rate for _, rate in points)
        return min(max(0.0, *ends), BOUND * greatest)


def _z_score(value: float, error: float, freedom: int) -> float:
    """Convert a t statistic to the equivalent z-score.

    The statistic is `value / error`, with `freedom` degrees of freedom. Uses the approximation of Wallace, Annals of
    Mathematical Statistics 30 (1959), which is within 1 % here.
    """
    if error <= 0:
        return math.inf if value else 0.0
    shrink = (8 * freedom + 1) / (8 * freedom + 3)
    return shrink * math.sqrt(freedom * math.log1p((value / error) ** 2 / freedom))


class HoltWinters:
    """Additive Holt-Winters forecast. Rates are averaged per bin before they are smoothed."""

    def __init__(self, season_s: float, bins: int = BINS) -> None:
        self.step_s = season_s / bins
        self.bins = bins
        self._bin: int | None = None
        self._reset()

    def _reset(self) -> None:
        """Discard everything learned, so that a full load cycle must be observed again before forecasting."""
        self._first_season: list[float | None] = []
        self._season: list[float] = []
        self._level = 0.0
        self._trend = 0.0
        self._sum = 0.0
        self._count = 0

    def add(self, at_s: float, rate: float) -> None:
        """Add a rate sample. Empty bins are skipped, and a gap of two seasons resets the model."""
        position = int(at_s // self.step_s)
        if self._bin is None:
            self._bin = position
        if position - self._bin > 2 * self.bins:
            self._reset()
            self._bin = position
        while self._bin < position:
            self._close_bin(self._bin, self._sum / self._count if self._count else None)
            self._bin += 1
            self._sum, self._count = 0.0, 0
        self._sum += rate
        self._count += 1

    def _close_bin(self, position: int, mean: float | None) -> None:
        if not self._season:
            self._first_season.append(mean)
            if len(self._first_season) == self.bins:
                self._initialise_season(position)
            return
        place = position % self.bins
        before = self._level
        expected = self._level + self._trend
        if mean is None:
            self._level = expected
            return
        self._level = expected + LEVEL * (mean - self._season[place] - expected)
        self._trend += TREND * (self._level - before - self._trend)
        self._season[place] += SEASON * (mean - self._level - self._season[place])

    def _initialise_season(self, position: int) -> None:
        known = [mean for mean in self._first_season if mean is not None]
        if len(known) < self.bins // 2:
            del self._first_season[0]  # wait until at least half of a season's bins have data
            return
        level = sum(known) / len(known)
        self._season = [0.0] * self.bins
        for back, mean in enumerate(reversed(self._first_season)):
            self._season[(position - back) % self.bins] = 0.0 if mean is None else mean - level
        self._level, self._trend, self._first_season = level, 0.0, []

    def ahead(self, now_s: float, horizon_s: float) -> float | None:
        """Return the peak rate expected in the next `horizon_s` seconds, or None until a full season was observed."""
        if not self._season or self._bin is None:
            return None
        last = self._bin - 1
        end = min(horizon_s, self.step_s * self.bins)
        # The forecast is linear between the bins' centres, so its peak is at a centre or at an end of the horizon.
        edges = [now_s, now_s + end]
        first = math.ceil(now_s / self.step_s - 0.5)
        edges += [(k + 0.5) * self.step_s for k in range(first, int((now_s + end) / self.step_s - 0.5) + 1)]
        greatest = max(self._season) + self._level
        return min(max(0.0, *(self._at(edge, last) for edge in edges)), BOUND * max(greatest, 0.0))

    def _at(self, at_s: float, last: int) -> float:
        """Return the expected rate at a time, interpolating between the centres of two bins."""
        place = at_s / self.step_s - 0.5
        left = math.floor(place)
        share = place - left

        def part(position: int) -> float:
            steps = max(0, position - last)
            return self._level + self._trend * steps + self._season[position % self.bins]

        return (1 - share) * part(left) + share * part(left + 1)


class PolicyForecast:
    """The publication rate forecast and the cron schedule of a policy's `forecast` section.

    Raises:
        ConfigError: A cron expression or the timezone is invalid.
    """

    def __init__(self, policy: ForecastPolicy, timezone: str = "UTC", look_back_s: float = 30.0) -> None:
        self._linear = Linear(look_back_s) if policy.method in ("linear", "holt_winters") else None
        self._season = HoltWinters(policy.season_s) if policy.method == "holt_winters" else None
        entries = () if policy.method == "none" else policy.schedule
        self._schedule: Sequence[tuple[Cron, Scheduled]] = [(parse_cron(entry.cron), entry) for entry in entries]
        self._zone = zone(timezone)
        self._last_s = -math.inf

    def observe(self, now_s: float, rate: float | None) -> None:
        """Record one interval's publication rate. Missing rates and out-of-order samples are ignored."""
        if rate is None or now_s < self._last_s:
            return
        self._last_s = now_s
        for part in (self._linear, self._season):
            if part is not None:
                part.add(now_s, rate)

    def rate_ahead(self, now_s: float, horizon_s: float) -> float | None:
        """Return the peak publication rate expected in the next `horizon_s` seconds, or None without a forecast."""
        rates = [model.ahead(now_s, horizon_s) for model in (self._linear, self._season) if model is not None]
        return max((rate for rate in rates if rate is not None), default=None)

    def floors(self, now_s: float, horizon_s: float) -> dict[str, int]:
        """Return each layer's largest `min_replicas` among schedule entries active in the next `horizon_s` seconds."""
        floors: dict[str, int] = {}
        for cron, entry in self._schedule:
            if cron.last(now_s + horizon_s, now_s - entry.for_s, self._zone) is not None:
                floors[entry.layer] = max(floors.get(entry.layer, 0), entry.min_replicas)
        return floors


def zone(name: str) -> ZoneInfo:
    """Look up an IANA timezone. Raises ConfigError if the name is unknown."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise ConfigError(f"timezone {name!r} is not known; use a name such as Europe/Madrid or UTC") from error
