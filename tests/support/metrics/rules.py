"""Loads the shipped Prometheus rules."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.metrics.boards import prometheus_boards

FILES = prometheus_boards()
Document = dict[str, Any]


def load(path: Path) -> Document:
    document: Document = json.loads(path.read_text(encoding="utf-8"))
    return document


every_board = pytest.mark.parametrize("path", FILES, ids=[path.stem for path in FILES])

ROOT = Path(__file__).parents[3]
RULES = ROOT / "configs" / "rules"


def rules(name: str) -> list[dict[str, Any]]:
    document = yaml.safe_load((RULES / name).read_text(encoding="utf-8"))
    return [rule for group in document["groups"] for rule in group["rules"]]


ALERTS = rules("alerts.yml")
RECORDED = {rule["record"] for rule in rules("recording.yml")}
