"""A minimal client for the Prometheus HTTP API."""

import json
import math
import re
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

TIMEOUT_S = 30.0


class PrometheusError(Exception):
    """Prometheus is unreachable or rejected a query."""


@dataclass(frozen=True)
class Series:
    """One time series of a query result. Undefined values are NaN."""

    labels: Mapping[str, str]
    times: tuple[float, ...]
    values: tuple[float, ...]

    def name(self, legend: str) -> str:
        """Return the series name as Grafana shows it: the legend with `{{label}}` substituted, or all labels."""
        if not legend:
            shown = ", ".join(f"{key}={value}" for key, value in sorted(self.labels.items()) if key != "__name__")
            return shown or self.labels.get("__name__", "value")
        for key, value in self.labels.items():
            legend = legend.replace("{{" + key + "}}", value)
        return legend


def filled(expr: str, *, scrape_s: float, step_s: float, cluster: str) -> str:
    """Substitute Grafana's variables in a PromQL expression. `$layer` and `$edge` match everything."""
    rate_s = math.ceil(max(4 * scrape_s, step_s + scrape_s))
    known = {
        "__rate_interval": f"{rate_s}s",
        "__interval": f"{math.ceil(step_s)}s",
        "cluster": cluster,
        "layer": ".+",
        "edge": ".*",
    }
    for name in sorted(known, key=len, reverse=True):
        expr = expr.replace("${" + name + "}", known[name]).replace("$" + name, known[name])
    return expr


class Prometheus:
    """A client for one Prometheus server. All methods can raise PrometheusError."""

    def __init__(self, url: str) -> None:
        if urllib.parse.urlsplit(url).scheme not in ("http", "https"):
            raise PrometheusError(f"{url!r} is not an http or https URL")
        self._url = url.rstrip("/")

    def range(self, expr: str, start_s: float, end_s: float, step_s: float) -> list[Series]:
        """Run a range query between two Unix times."""
        arguments = {"query": expr, "start": f"{start_s:.3f}", "end": f"{end_s:.3f}", "step": f"{step_s:g}"}
        return [_series(one["metric"], one["values"]) for one in self._get("query_range", arguments)["result"]]

    def now(self, expr: str) -> list[Series]:
        """Run an instant query. Each returned series has one point."""
        answer = self._get("query", {"query": expr})
        if answer["resultType"] == "scalar":
            return [_series({}, [answer["result"]])]
        return [_series(one["metric"], [one["value"]]) for one in answer["result"]]

    def scrape_interval_s(self) -> float:
        """Return the scrape interval of the Kittiwake targets, or 60 s if there are none."""
        active = self._get("targets", {"state": "active"})["activeTargets"]
        intervals = [_seconds(one["scrapeInterval"]) for one in active if one["scrapePool"] == "kittiwake"]
        return max(intervals, default=60.0)

    def clusters(self) -> list[str]:
        """Return the names of the Kittiwake clusters that Prometheus has metrics for."""
        return sorted(one.labels.get("cluster", "") for one in self.now("max by (cluster) (kittiwake_slices)"))

    def get(self, endpoint: str) -> dict[str, object]:
        """Return the data of an API endpoint such as `rules` or `targets`."""
        data: dict[str, object] = self._get(endpoint, {})
        return data

    def _get(self, endpoint: str, arguments: Mapping[str, str]) -> Any:
        request = urllib.request.Request(
            f"{self._url}/api/v1/{endpoint}?{urllib.parse.urlencode(arguments)}", headers={"Accept": "application/json"}
        )
        description = f"{endpoint} {arguments['query']!r}" if "query" in arguments else endpoint
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            with error:
                reason = error.read().decode("utf-8", "replace")
            try:
                reason = json.loads(reason)["error"]
            except ValueError, KeyError, TypeError:
                reason = reason[:200]
            raise PrometheusError(f"{self._url} rejected {description}: {reason}") from error
        except (OSError, ValueError, KeyError) as error:
            raise PrometheusError(f"{self._url} did not answer {description}: {error}") from error


def _series(labels: Mapping[str, str], points: list[tuple[float, str]]) -> Series:
    return Series(labels, tuple(time for time, _ in points), tuple(float(value) for _, value in points))


def _seconds(text: str) -> float:
    """Convert a Prometheus duration such as `1m30s` to seconds."""
    units = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800, "y": 31536000}
    return sum(float(number) * units[unit] for number, unit in re.findall(r"(\d+)(ms|[smhdwy])", text))
