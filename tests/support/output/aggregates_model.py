"""The aggregates by their definition in the manual, in plain Python."""

from collections import defaultdict
from itertools import pairwise

from cluster.rules.counters import counter_step, is_first_stray, is_odd_start, is_stray


def modelled_windows(readings, window_of):
    """Return the public columns by (series, start), in that order.

    Args:
        readings: (series, time in seconds, value), in the order of acceptance.
        window_of: Returns the start and the end of a time's window.
    """
    by_series = defaultdict(dict)
    for series, at, value in readings:
        by_series[series][at] = value
    return {
        (series, start): columns
        for series, by_time in sorted(by_series.items())
        for start, columns in _windows(*zip(*sorted(by_time.items()), strict=True), window_of)
    }


def _windows(times, values, window_of):
    strays = {at for at in range(1, len(values) - 1) if is_stray(values[max(at - 2, 0)], *values[at - 1 : at + 2])}
    before = {later: values[earlier] for earlier, later in pairwise(sorted(set(range(len(values))) - strays))}
    doubtful = {at for at in range(1, len(values) - 1) if 0 < values[at - 1] <= values[at + 1]} - strays
    members = defaultdict(list)
    for at, time in enumerate(times):
        members[window_of(time)].append(at)
    for (start, end), own in members.items():
        counted = [values[at] for at in own]
        steps = [(before[at], values[at]) for at in own if at in before]
        borders = [times[own[0] - 1] if own[0] else start, *(times[at] for at in own)]
        columns = {"readings": len(own), "min": min(counted), "max": max(counted), "sum": sum(counted)}
        columns |= {"first": counted[0], "last": counted[-1], "increase": sum(counter_step(*one) for one in steps)}
        columns["resets"] = sum(after < earlier for earlier, after in steps)
        columns["strays"] = len(strays & {own[0] - 1, *own})
        columns["strays"] += own[-1] in doubtful and values[own[-1]] > values[own[-1] + 1]
        columns["strays"] += own[0] - 1 in doubtful and values[own[0] - 1] < values[own[0] - 2]
        if 1 in own and len(values) > 2:
            columns["strays"] += is_odd_start(*values[:3], 10)
            if is_first_stray(*values[:3]):
                columns["increase"] = sum(counter_step(*one) for one in steps[1:])
        gap_s = max(later - earlier for earlier, later in pairwise(borders))
        if end - borders[-1] >= gap_s:
            gap_s = (*times, end)[own[-1] + 1] - borders[-1]
        yield start, columns | {"gap_s": gap_s}
