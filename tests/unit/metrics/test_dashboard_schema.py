"""Validates the dashboards against Grafana's published JSON schemas, which are not part of this repository.

Set GRAFANA_SCHEMAS to the folder `jsonschema` of github.com/grafana/grafana-foundation-sdk, branch v11.6.x+cog-v0.0.x.
Without it, test_dashboards.py still checks the Python model that is generated from the same schemas.
"""

import os
from pathlib import Path

import pytest
from jsonschema import Draft7Validator

from tests.support.metrics.rules import FILES, every_board, load

SCHEMAS = os.environ.get("GRAFANA_SCHEMAS")

pytestmark = pytest.mark.skipif(not SCHEMAS, reason="GRAFANA_SCHEMAS is not set")


def errors(value, file, definition):
    definitions = load(Path(SCHEMAS, f"{file}.jsonschema.json"))["definitions"]
    if "Threshold" in definitions:  # its description allows null for -Infinity, but its type does not
        definitions["Threshold"]["properties"]["value"]["type"] = ["number", "null"]
    validator = Draft7Validator({"definitions": definitions, "$ref": f"#/definitions/{definition}"})
    return [f"{definition} {error.json_path}: {error.message[-200:]}" for error in validator.iter_errors(value)]


def board_errors(board):
    found = errors(board, "dashboard", "Dashboard")
    for panel in board["panels"]:
        if panel["type"] != "row":
            found += errors(panel, "dashboard", "Panel")
            found += errors(panel["options"], panel["type"], "Options")
            if "custom" in panel["fieldConfig"]["defaults"]:
                found += errors(panel["fieldConfig"]["defaults"]["custom"], panel["type"], "FieldConfig")
            for target in panel["targets"]:
                found += errors(target, "prometheus", "dataquery")
    return found


@every_board
def test_the_published_schemas_accept_the_dashboard(path):
    assert not board_errors(load(path))


def test_the_schemas_reject_a_mistake():
    board = load(FILES[0])
    next(one for one in board["panels"] if one["type"] == "timeseries")["options"]["legend"]["displayMode"] = "tabular"
    assert any("tabular" in error for error in board_errors(board))
