"""Finds the queries of the Grafana dashboards, and fills in their variables as Grafana does."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.helpers.installation import CONFIGS

FOLDER = CONFIGS / "grafana" / "dashboards"
POINTS = 240
"""The maximum number of steps in a range query."""

Document = Mapping[str, Any]


@dataclass(frozen=True)
class Window:
    """The cluster and Unix time range to query, and the scrape interval."""

    start_s: float
    end_s: float
    scrape_s: float
    cluster: str

    @property
    def step_s(self) -> float:
        """The query resolution, which is at least one scrape interval."""
        return max(self.scrape_s, (self.end_s - self.start_s) / POINTS)

    def fill(self, expr: str) -> str:
        """Substitute Grafana's variables in a PromQL expression. `$layer` and `$edge` match everything."""
        rate_s = math.ceil(max(4 * self.scrape_s, self.step_s + self.scrape_s))
        known = {
            "__rate_interval": f"{rate_s}s",
            "__interval": f"{math.ceil(self.step_s)}s",
            "cluster": self.cluster,
            "layer": ".+",
            "edge": ".*",
        }
        for name in sorted(known, key=len, reverse=True):
            expr = expr.replace("${" + name + "}", known[name]).replace("$" + name, known[name])
        return expr


def prometheus_boards() -> list[Path]:
    """Return the files of all dashboards except that of the readings, which queries PostgreSQL."""
    return sorted(path for path in FOLDER.glob("*.json") if path.stem != "readings")


def panels(board: Document) -> list[Document]:
    """Return all panels of a dashboard, including those in collapsed rows."""
    found: list[Document] = []
    for panel in board["panels"]:
        found += panel.get("panels", []) if panel["type"] == "row" else [panel]
    return found
