"""A small run of the benchmark of costly requests: it reaches every port, and no server fails."""

import json

import pytest

from bench.hostile import costs


@pytest.mark.slow
def test_a_small_run_reaches_every_port(capsys):
    only = r"POST /v\d/(publish|entities) (gzip bomb|members)$|zeros|wide readings|PUBLISH batch|own patterns"
    costs.main(["--bytes", "20000", "--only", only, "--json"])
    rows = json.loads(capsys.readouterr().out)["requests"]
    assert {row["port"] for row in rows} == {"web", "ngsi", "client", "mqtt", "metrics", "ready"}
    assert {row["status"] for row in rows if row["port"] in ("web", "ngsi")} <= {"200", "204", "400", "413", "422"}
