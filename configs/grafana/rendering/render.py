"""Render each dashboard's JSON as a PNG file, with data from a running Prometheus.

python -m configs.grafana.rendering.render --prometheus http://127.0.0.1:9090 --to DIRECTORY --board overview
"""

import argparse
import json
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.helpers.installation import CONFIGS
from configs.grafana.rendering.drawing import Answer, draw
from configs.grafana.rendering.prometheus import Prometheus, PrometheusError, Series, filled

FOLDER = CONFIGS / "grafana" / "dashboards"
POINTS = 240
"""The maximum number of steps in a range query."""

Document = Mapping[str, Any]


@dataclass(frozen=True)
class Window:
    """The cluster and Unix time range to render, and the scrape interval."""

    start_s: float
    end_s: float
    scrape_s: float
    cluster: str

    @property
    def step_s(self) -> float:
        """The query resolution, which is at least one scrape interval."""
        return max(self.scrape_s, (self.end_s - self.start_s) / POINTS)

    def fill(self, expr: str) -> str:
        return filled(expr, scrape_s=self.scrape_s, step_s=self.step_s, cluster=self.cluster)


def prometheus_boards() -> list[Path]:
    """Return the files of all dashboards except that of the readings, which queries PostgreSQL."""
    return sorted(path for path in FOLDER.glob("*.json") if path.stem != "readings")


def panels(board: Document) -> list[Document]:
    """Return all panels of a dashboard, including those in collapsed rows."""
    found: list[Document] = []
    for panel in board["panels"]:
        found += panel.get("panels", []) if panel["type"] == "row" else [panel]
    return found


def ask(panel: Document, prometheus: Prometheus, window: Window) -> list[Answer]:
    """Run each of a panel's queries."""
    answers = []
    for target in panel["targets"]:
        expr = window.fill(target["expr"])
        series = prometheus.range(expr, window.start_s, window.end_s, window.step_s)
        answers.append(Answer(target.get("legendFormat", ""), tuple(series)))
    return answers


def marks(board: Document, prometheus: Prometheus, window: Window) -> list[tuple[str, str, Series]]:
    """Return the name, the colour and the series of each of a board's annotations."""
    found = []
    for one in board.get("annotations", {}).get("list", []):
        if "expr" in one:
            expr = window.fill(one["expr"])
            for series in prometheus.range(expr, window.start_s, window.end_s, window.step_s):
                found.append((one["name"], one["iconColor"], series))
    return found


def render(boards: Iterable[Path], prometheus: Prometheus, window: Window, to: Path) -> list[Path]:
    """Write a PNG file for each board; return their paths. Raises PrometheusError."""
    to.mkdir(parents=True, exist_ok=True)
    written = []
    for path in boards:
        board = json.loads(path.read_text(encoding="utf-8"))
        answers = [(panel, ask(panel, prometheus, window)) for panel in panels(board)]
        figure = draw(board, answers, marks(board, prometheus, window), (window.start_s, window.end_s))
        target = to / f"{path.stem}.png"
        figure.savefig(target)
        written.append(target)
    return written


def main(arguments: list[str] | None = None) -> int:
    known = [path.stem for path in prometheus_boards()]
    parser = argparse.ArgumentParser(
        prog="python -m configs.grafana.rendering.render",
        description="Draw the dashboards' panels from a running Prometheus.",
    )
    parser.add_argument("--prometheus", required=True, metavar="URL", help="for example http://127.0.0.1:9090")
    parser.add_argument("--to", required=True, type=Path, metavar="DIRECTORY", help="output directory")
    parser.add_argument("--cluster", help="cluster name, if Prometheus monitors several")
    parser.add_argument("--board", action="append", choices=known, help="render only this dashboard; repeatable")
    parser.add_argument("--minutes", type=float, default=15.0, help="length of the time range (default: %(default)g)")
    chosen = parser.parse_args(arguments)
    if not chosen.minutes > 0:
        parser.error(f"--minutes {chosen.minutes:g}: it must be above 0")
    try:
        prometheus = Prometheus(chosen.prometheus)
        now_s = time.time()
        cluster = _cluster(prometheus, chosen.cluster)
        window = Window(now_s - 60 * chosen.minutes, now_s, prometheus.scrape_interval_s(), cluster)
        for path in render((FOLDER / f"{name}.json" for name in chosen.board or known), prometheus, window, chosen.to):
            print(path)
    except PrometheusError as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1
    return 0


def _cluster(prometheus: Prometheus, wanted: str | None) -> str:
    known = prometheus.clusters()
    if wanted is None and len(known) == 1:
        return known[0]
    if wanted not in known:
        which = f"unknown cluster {wanted!r}" if wanted else "choose a cluster with --cluster"
        raise PrometheusError(f"{which}; Prometheus has metrics for: {', '.join(known) or 'none'}")
    return wanted


if __name__ == "__main__":
    sys.exit(main())
