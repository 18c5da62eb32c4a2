"""Runs the tests that read tables, and some for every other library, with the lowest versions that are allowed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.spark.clusters import ROOT
from tests.support.outside import needs_programs

pytestmark = pytest.mark.slow

TESTS = {
    "tables": [
        "--slow",
        "tests/spark/test_reading_tables.py",
        "tests/spark/test_fleet_week.py::test_the_aggregates_equal_those_of_the_ledger[0]",
        "tests/spark/test_clusters.py::test_local_spark_from_and_to_s3",
    ],
    "others": [
        "-m not full",
        "tests/live/test_mixed_fleet.py",
        "tests/http/test_publishing.py",
        "tests/ngsi/test_expression.py",
        "tests/ngsi/test_notifications.py",
        "tests/integration/actors/broker/listener/test_mqtt_listeners.py",
        "tests/integration/actors/services/sinks/test_kafka.py",
        "tests/integration/actors/services/sinks/test_postgres.py",
        "tests/integration/actors/services/sinks/test_text.py",
        "tests/integration/actors/services/sinks/test_webhook.py",
        "tests/integration/actors/broker/monitoring/test_exporter.py",
        "tests/unit/bench/test_scaling.py",
        "tests/integration/output/store/test_s3.py",
        "tests/unit/autoscaler/test_cron.py",
        "tests/unit/commands/test_cli.py",
        "tests/unit/commands/test_tls.py",
        "tests/unit/output",
        "tests/unit/payloads",
        "tests/unit/config/test_config.py",
        "tests/unit/users/test_tokens.py",
    ],
}


@pytest.fixture(scope="module")
def programs():
    needs_programs("uv")
    folder = Path("~/.cache/kittiwake/lowest").expanduser()
    subprocess.run([sys.executable, ROOT / ".ci" / "versions.py", "--lowest", folder], check=True)
    return folder / "bin"


@pytest.mark.parametrize("part", TESTS)
def test_the_lowest_versions_pass(programs, part):
    # These tests do not use Hypothesis, but its oldest plugin imports it for the summary. After `gc.freeze`, that
    # import warns that nothing refers to trio's random generator.
    plugins = ["-p", "no:cacheprovider", "-p", "no:hypothesispytest"]
    command = [programs / "python", "-m", "pytest", "-n0", *plugins, *TESTS[part]]
    environment = os.environ | {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
    environment = {name: value for name, value in environment.items() if not name.startswith(("PYTEST_", "SPARK_"))}
    assert subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0
