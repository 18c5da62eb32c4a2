"""The benchmarks of the uplink, at a small size."""

import json
import shutil

import pytest

from bench.edge import bytes as line_bytes
from bench.edge import day, drain

BRIDGE = pytest.mark.skipif(not shutil.which("mosquitto", path="/usr/sbin:/usr/bin"), reason="mosquitto is missing")


@pytest.mark.slow
@pytest.mark.parametrize(
    "size", ["--seconds 0.5 --interval 3600 --cuts 2 --kills 1", pytest.param("", marks=pytest.mark.slow)]
)
def test_a_replayed_day_loses_and_leaks_nothing(size, capsys):
    status = day.main([*size.split(), "--json"])
    results = json.loads(capsys.readouterr().out)
    assert (status, set(results["errors"].values())) == (0, {0})
    assert results["readings"]["delivered"] > 100


@BRIDGE
@pytest.mark.slow
def test_the_uplink_needs_a_fifth_of_the_bytes_of_a_bridge(capsys):
    assert line_bytes.main(["--readings", "400", "--rate", "400", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["mosquitto"]["delivered"] == 400


@BRIDGE
@pytest.mark.slow
def test_each_gateway_drains_its_backlog(capsys):
    drain.main(["--readings", "500", "--runs", "1", "--json"])
    results = json.loads(capsys.readouterr().out)
    assert all(results[name]["median"] for name in ("kittiwake", "mosquitto", "mosquitto, tuned"))
