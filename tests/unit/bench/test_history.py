"""The history benchmark runs at a small size."""

import json

from bench import history


def test_the_index_and_the_scan_find_the_same_readings(capsys):
    assert history.main(["--readings", "3000", "--repeats", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["week_points"] >= 20
