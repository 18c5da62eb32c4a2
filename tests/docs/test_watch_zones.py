"""The rules of the guide to zones, run on recorded readings."""

import json

import yaml
from click.testing import CliRunner

from actors.cli import main
from tests.support.manual import blocks, page


def test_the_rule_against_jumps_ignores_other_messages(tmp_path):
    steady = yaml.safe_load(blocks(page("how-to/watch-zones.md"), "yaml")[1])["conditions"]["steady"]
    readings = []
    for step in range(4):  # 10 km in ten minutes
        at_s = 1767261600 + 600 * step
        readings.append({"van": "V1", "time": at_s - 60} | ({"lat": 0, "lon": 0} if step == 2 else {"battery": 3.6}))
        readings.append({"van": "V1", "time": at_s, "lat": 60 + 0.09 * step, "lon": 24.94})
    (trip := tmp_path / "trip.jsonl").write_text("\n".join(map(json.dumps, readings)))
    assert "results: 3" in CliRunner().invoke(main, ["check", steady, "--against", str(trip)]).output
