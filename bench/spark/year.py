"""Check that a year of faulty meters can be billed, in whatever order its readings arrive.

    uv run python -m bench.spark.year --seed 1 --orders 10

The meters repeat and correct readings, send stray values, restart, roll over, are replaced and have outages. The year
has both changes of the clock. Each order of arrival is loaded in several rounds, during which the pipeline is killed.

A day's `increase` of the counter and `sum` of the interval values must equal the true consumption, unless the window is
*marked*: it has a reset, a stray, or a gap of more than one interval. All orders must give the same windows.
"""

import argparse
import json
import sys
import tempfile
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from bench.common.machine_lock import run_alone
from bench.common.printing import exit_status
from bench.spark import meters
from bench.spark.lakes import ZONE, Lake

START_S = int(datetime(2025, 1, 1, tzinfo=ZoneInfo(ZONE)).timestamp())
DAY_S = 86_400
REGISTER_WH = 2**16
"""Where every tenth meter's counter rolls over."""
APPENDS = 6
DAYS = """
SELECT key, epoch(start)::BIGINT, quantity, if(quantity = 'wh', sum, 1000 * increase), resets, strays, gap_s
FROM t ORDER BY ALL"""

type Integers = NDArray[np.int64]


class Year(NamedTuple):
    times_s: Integers
    used_wh: Integers
    """The true consumption, by meter and interval."""
    messages: dict[str, Integers]
    """What the meters send. `original` is the index of the message that a correction or repeat must follow."""


def generated(rng: np.random.Generator, fleet: int, days: int, interval_s: int) -> Year:
    times_s = START_S + interval_s * np.arange(days * DAY_S // interval_s + 1)
    shape, per_day = (fleet, len(times_s)), DAY_S // interval_s
    used_wh = rng.integers(0, 30_000 // per_day, shape) * (rng.random(shape) > 0.1)

    def events(per_year: float) -> NDArray[np.intp]:
        """Draw the flat indexes of the readings at which something happens to a meter."""
        return np.unique(rng.integers(0, used_wh.size, int(per_year * fleet * days / 365) + 1))

    def spans(per_year: float, longest_days: int) -> NDArray[np.intp]:
        firsts = events(per_year)
        found = np.concatenate([one + np.arange(rng.integers(1, longest_days * per_day)) for one in firsts])
        return np.unique(found[found < used_wh.size])

    shown_wh = rng.integers(10**6, 2 * 10**7, (fleet, 1)) + np.cumsum(used_wh, axis=1)
    shown_wh[::10] %= REGISTER_WH
    for meter, at in zip(*np.divmod(events(1), len(times_s)), strict=True):
        # A restart begins at 0, and a replacement shows less than its predecessor's last reading.
        begins_wh = int(shown_wh[meter, max(at - 1, 0)] * (1 - rng.choice([1, 0.75, 0.03])))
        shown_wh[meter, at:] -= shown_wh[meter, at] - begins_wh
        if meter % 10 == 0:
            shown_wh[meter] %= REGISTER_WH

    sent_wh, sent_used_wh = shown_wh.ravel().copy(), used_wh.ravel().copy()
    strays, corrected = events(4), events(6)
    for wrong in (strays, corrected):
        sent_wh[wrong] = sent_wh[wrong] * rng.choice([0, 10, 1.05], len(wrong))
    # A value between its neighbours could be the true one, so it is no stray. Such a meter sends 0 instead.
    before_wh, after_wh = (shown_wh.take(strays + offset, mode="clip") for offset in (-1, 1))
    sent_wh[strays[(before_wh <= sent_wh[strays]) & (sent_wh[strays] <= after_wh)]] = 0
    sent_used_wh[corrected] += 5000
    first = np.setdiff1d(np.arange(used_wh.size), spans(2, 3))
    again = np.intersect1d(np.union1d(corrected, spans(4, 7)), first)
    sent = np.concatenate([first, again])
    messages = {
        "meter": sent // len(times_s),
        "time": times_s[sent % len(times_s)],
        "shown_wh": np.concatenate([sent_wh[first], shown_wh.ravel()[again]]),
        "wh": np.concatenate([sent_used_wh[first], used_wh.ravel()[again]]),
        "original": np.concatenate([np.arange(len(first)), np.searchsorted(first, again)]),
    }
    return Year(times_s, used_wh, messages)


def arrivals(rng: np.random.Generator, year: Year, order: int) -> pa.Table:
    """Return the messages with backlogs, newest first, by meter, or shuffled, as the order's number chooses."""
    meter, time_s, original = (year.messages[name] for name in ("meter", "time", "original"))
    length_s = int(np.ptp(year.times_s))
    week = (time_s - START_S) // (7 * DAY_S)
    delays_s = (rng.random((meter.max() + 1, week.max() + 1)) ** 20 * length_s / 3)[meter, week]
    choices = time_s + delays_s, -time_s, meter * length_s + time_s, rng.random(len(meter)) * length_s
    due_s = choices[order % len(choices)].astype(np.float64)
    is_again = original != np.arange(len(original))
    due_s[is_again] = due_s[original[is_again]] + 1 + rng.random(is_again.sum()) ** 4 * length_s
    names = pa.array([f"m{one}" for one in range(len(year.used_wh))])
    columns = {"time": time_s, "kwh": year.messages["shown_wh"] / 1000, "wh": year.messages["wh"]}
    return pa.table({meters.KEY: names.take(meter), **columns}).take(np.argsort(due_s, kind="stable"))


def true_days(year: Year) -> dict[tuple[str, int], int]:
    """Return the consumption by meter and start of the day. The first reading is only the counter's start."""
    ends = (datetime.fromtimestamp(one - 1, ZoneInfo(ZONE)) for one in year.times_s[1:].tolist())
    midnights = [int(one.replace(hour=0, minute=0, second=0).timestamp()) for one in ends]
    starts, firsts = np.unique(midnights, return_index=True)
    return {
        (f"m{meter}", start): total
        for meter, totals in enumerate(np.add.reduceat(year.used_wh[:, 1:], firsts, axis=1).tolist())
        for start, total in zip(starts.tolist(), totals, strict=True)
    }


def load(rng: np.random.Generator, lake: Lake, messages: pa.Table, kills: int) -> int:
    """Load the messages in several rounds, and return how often the pipeline was killed during one."""
    size = len(messages) // APPENDS + 1
    waiting = [messages.slice(first, size) for first in range(0, len(messages), size)]
    killed, round_s = 0, None
    while True:
        with lake.running():
            lake.catch_up()
            while waiting:
                meters.append(lake.log, waiting.pop(0))
                if round_s is None or killed == kills:
                    round_s = lake.catch_up().cpu_s / 2
                    continue
                lake.begin()
                if not lake.wait(rng.random() * round_s):
                    killed, round_s = killed + 1, None
                    break
            else:
                return killed


def check(work: Path, options: argparse.Namespace) -> tuple[dict[str, Any], list[str]]:
    rng = np.random.default_rng(options.seed)
    year = generated(rng, options.meters, options.days, 60 * options.minutes)
    truth, first, kills, failed = true_days(year), list[tuple[Any, ...]](), 0, []
    for order in range(options.orders):
        lake, messages = Lake(work / str(order)), arrivals(rng, year, order)
        kills += load(rng, lake, messages, options.kills)
        if lake.query("", "SELECT count(*), count(DISTINCT _offset) FROM t") != [(len(messages),) * 2]:
            failed.append(f"the rows of order {order}")
        days = [(*one[:3], round(one[3], 3), *one[4:]) for one in lake.query("_1d", DAYS) if one[1] >= START_S]
        if days != (first := first or days):
            failed.append(f"the days of order {order}")
        print(f"order {order} is loaded", file=sys.stderr)
    counts = dict.fromkeys(("exact", "exact_and_marked", "marked", "wrong"), 0)
    for key, start, quantity, found_wh, resets, strays, gap_s in first:
        is_marked = gap_s > 60 * options.minutes or (quantity == "kwh" and resets + strays > 0)
        if found_wh == truth[key, start]:
            counts["exact_and_marked" if is_marked else "exact"] += 1
        else:
            counts["marked" if is_marked else "wrong"] += 1
    found = {"messages": len(year.messages["time"]), "kills": kills, **counts}
    return found | {"without_readings": 2 * len(truth) - len(first)}, failed + ["wrong"] * bool(counts["wrong"])


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.spark.year", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--seed", type=int, default=1)
    add("--orders", type=int, default=10, help="orders of arrival (default: %(default)s)")
    add("--meters", type=int, default=200, help="(default: %(default)s)")
    add("--days", type=int, default=365, help="(default: %(default)s)")
    add("--minutes", type=int, choices=(15, 30, 60), default=60, help="between readings (default: %(default)s)")
    add("--kills", type=int, default=1, help="in each order (default: %(default)s)")
    with tempfile.TemporaryDirectory() as work:
        found, failed = check(Path(work), parser.parse_args(arguments))
    print(json.dumps(found, indent=2))
    return exit_status(failed)


if __name__ == "__main__":
    run_alone(main)
