"""The cases of `--table`, and its rows."""

from dataclasses import replace
from typing import Any

from bench.overload.mqtt.case import Case
from bench.overload.mqtt.extras import REAL, SLOW

CASES: dict[str, dict[str, Any]] = {
    "window 20": {},
    "window 1": {"window": 1},
    "window 1,000, subscriber's window 1,000": {"window": 1000, "subscriber_window": 1000},
    "QoS 0": {"qos": 0},
    "16 subscribers": {"subscribers": 16},
    "clean session, subscriber's window 1,000": {"clean": True, "subscriber_window": 1000},
    "16 members of a shared subscription": {"shared": True, "subscribers": 16},
    "TLS, window 1,000, 16 subscribers": {"tls": True, "window": 1000, "subscribers": 16},
    "growing": {"grow": True},
    "growing, TLS, 16 subscribers with window 1,000": {
        "grow": True,
        "tls": True,
        "subscribers": 16,
        "subscriber_window": 1000,
    },
    **{f"with {extra}": {"extra": extra} for extra in (*REAL, *SLOW)},
}
"""Each case's differences from the command line. The selection covers each factor, but not each combination."""
COLUMNS = (
    *("case", "broker", "acknowledged/s", "delivered/s", "missed", "lag, s", "alarm p99, ms", "ping p99, ms"),
    *("login p99, ms", "RSS by half, MB", "CPU, µs", "extra subscriber", "failed"),
)
HEAD = f"| {' | '.join(COLUMNS)} |\n|---|---|{'--:|' * (len(COLUMNS) - 4)}---|---|"


def cases(common: Case) -> dict[str, Case]:
    """Return the cases by name. An edge has none in which it grows."""
    chosen = {name: replace(common, **changes) for name, changes in CASES.items()}
    return {name: case for name, case in chosen.items() if not (case.edge and case.grow)}


def row(name: str, broker: str, results: dict[str, Any], failed: list[str]) -> str:
    """Format one run as a row of Markdown."""
    cells = [
        *(_number(results[key]) for key in ("acknowledged_per_s", "delivered_per_s", "missed")),
        _number(results["lag_s"], 1),
        *(_number(results[key]["p99"]) for key in ("alarm_ms", "ping_ms", "login_ms")),
        " → ".join(_number(results["rss_mb"][half]) for half in ("first_half", "second_half")),
        _number(results["cpu_us_per_message"], 1),
        _extra(results.get("extra")),
    ]
    return f"| {' | '.join([name, broker, *cells, ', '.join(failed)])} |"


def _number(value: float | None, digits: int = 0) -> str:
    return "n/a" if value is None else f"{value:,.{digits}f}"


def _extra(extra: dict[str, Any] | None) -> str:
    if extra is None:
        return ""
    rate = f"{_number(extra['per_s'])}/s"
    if "idle_per_s" in extra:
        return f"{rate}, {_number(extra['of_idle'], 2)} of its rate on an idle broker"
    alarms = " → ".join(_number(extra[period]["alarm_ms"]["p99"]) for period in ("without", "with"))
    return f"{rate}; the fleet keeps {_number(extra['fleet_ratio'], 2)} of its rate; alarm p99 {alarms} ms"
