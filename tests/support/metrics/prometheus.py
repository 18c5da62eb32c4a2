"""A minimal client for the Prometheus HTTP API."""

import json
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


class Prometheus:
    """A client for one Prometheus server. All methods can raise PrometheusError."""

    def __init__(self, url: str) -> None:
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
