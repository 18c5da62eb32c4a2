"""The benchmark of a divided condition runs at a small size."""

import json
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_the_alarms_arrive_on_one_and_two_connection_points():
    arguments = ["--keys", "4000", "--sizes", "1,2", "--factor", "2", "--seconds", "0.3", "--rounds", "1", "--json"]
    done = subprocess.run([sys.executable, "-m", "bench.divided", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert min(found["on_1_results"], found["on_2_results"]) > 5
    assert min(found["on_1_readings_per_s"], found["on_2_readings_per_s"]) > 0
