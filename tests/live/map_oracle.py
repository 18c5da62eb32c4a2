"""Compares every state of a map in the browser with a plain evaluation of the published readings."""

import math
import re
import time
from collections import defaultdict
from statistics import fmean

RECORDER = """() => {
  window.states = [];
  window.record = () => states.push({
    at: Date.now() / 1000,
    ...document.querySelector("main").dataset,
    summary: document.querySelector(".summary").textContent,
    limit: document.querySelector(".legend li:nth-child(2)")?.textContent ?? "",
    marks: [...document.querySelectorAll(".pin .disc:not(.other)")].map(
      (disc) => [disc.dataset.station, Number(disc.dataset.time), disc.textContent, disc.classList[1]]),
    list: [...document.querySelectorAll(".row")].map((row) => [row.value, row.querySelector(".pill").textContent]),
  });
  new MutationObserver(record).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""
"""JavaScript that records the map's state in `states` after each change."""


class MapOracle:
    """Records hourly readings and their publication times, to check the states that the map displays."""

    def __init__(self):
        self._series = defaultdict(dict)
        self._places = {}
        self._published_s = {}

    def publishing(self, readings):
        for one in readings:
            self._series[one["quantity"], one["station"]][one["time"]] = one[one["quantity"]]
            self._places[one["station"]] = one["lat"], one["lon"]
            self._published_s.setdefault(one["time"], time.time())
            yield one

    def check(self, states):
        """Fail on the first wrong state; return the longest time for which a published reading was not shown."""
        longest_s = 0
        newest = {}
        for state, following in zip(states, [*states[1:], states[-1]], strict=True):
            self._check_state(state)
            for station, time_s, _, _ in state["marks"]:
                assert time_s >= newest.get((state["quantity"], station), 0), f"time has gone back at {station}"
                newest[state["quantity"], station] = time_s
            longest_s = max(longest_s, following["at"] - self.due_since_s(state))
        return longest_s

    def due_since_s(self, state):
        """Return the publication time of the oldest reading missing from a map state, or infinity if none is."""
        shown = {station: time_s for station, time_s, _, _ in state["marks"]}
        due = [at for station, series in self._asked(state).items() for at in series if at > shown.get(station, 0)]
        return min(map(self._published_s.get, due), default=math.inf)

    def _asked(self, state):
        south, west, north, east = map(float, (state["area"] or "-90,-180,90,180").split(","))
        inside = {name for name, (lat, lon) in self._places.items() if south <= lat <= north and west <= lon <= east}
        return {
            name: one
            for (quantity, name), one in self._series.items()
            if quantity == state["quantity"] and name in inside
        }

    def _check_state(self, state):
        asked = self._asked(state)
        shown = {station: text for station, _, text, _ in state["marks"]}
        from_the_start = {station for station, series in asked.items() if min(self._published_s) in series}
        assert from_the_start <= shown.keys() <= asked.keys(), state
        assert dict(state["list"]) == shown, state
        # While most stations lack the mean that the limit applies to, the map shows their last readings without it.
        limit = float(state["limit"].removeprefix("≤")) if state["limit"] else None
        assert limit is not None or self._may_lack_means(state), state
        mean = re.search(r"mean of (\d+) hours", state["summary"])
        hours = int(mean[1]) if mean and limit is not None else 1
        for station, time_s, text, level in state["marks"]:
            assert time_s in asked[station], (station, state)
            window = [value for at, value in asked[station].items() if time_s - 3600 * hours < at <= time_s]
            if len(window) < 0.75 * hours:
                assert text == "–", (station, state)
                continue
            value = round(fmean(window), 9)
            assert abs(float(text) - value) <= 0.501 * 10 ** -len(text.partition(".")[2]), (station, value, state)
            if level == "old":
                assert time_s + 3600 not in asked[station] or self._published_s[time_s + 3 * 3600] < state["at"]
            elif limit is None:
                assert level == "level-none", (station, state)
            else:
                assert level == f"level-{sum(value > step * limit for step in (0.5, 1, 2))}", (station, value, state)

    def _may_lack_means(self, state):
        """Return whether most stations that are not old have too few readings for a mean of 8 or of 24 hours."""
        asked = self._asked(state)
        lacking = [
            any(sum(time_s - 3600 * hours < at <= time_s for at in asked[station]) < 0.75 * hours for hours in (8, 24))
            for station, time_s, _, level in state["marks"]
            if level != "old"
        ]
        return 2 * sum(lacking) > len(lacking)
