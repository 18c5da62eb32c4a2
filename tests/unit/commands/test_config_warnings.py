"""The warnings of `config check` about quotas and aggregates, and its note on the table of devices."""

import msgspec
import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.commands.config_warnings import _of_quotas
from cluster.config import Config


@pytest.mark.parametrize(
    ("policy", "quota", "keys"),
    [("block", 100, ["durable.queue_messages"]), ("block", 8192, []), ("drop_oldest", 100, [])],
)
def test_a_quota_below_the_flow_limit_is_reported_for_a_blocking_sink(policy, quota, keys):
    sink = {"filter": "n > 0", "policy": policy, "webhook": {"url": "https://example.org/"}}
    config = msgspec.convert({"durable": {"queue_messages": quota}, "sinks": {"log": sink}}, Config)
    assert [key for key, _ in _of_quotas(config)] == keys


def checked(tmp_path, text):
    (tmp_path / "c.yaml").write_text(text)
    done = CliRunner().invoke(main, ["config", "check", str(tmp_path / "c.yaml")], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stderr


def test_only_aggregates_without_stamps_are_reported(tmp_path):
    tables = "{a: {every: [1h]}, b: {every: [1h], stamps: end}, c: {every: [1h], stamps: start}, d: {}, e: null}"
    (warning,) = (
        one for one in checked(tmp_path, f"pipeline: {{to: lake, tables: {tables}}}").splitlines() if "stamps" in one
    )
    assert warning.startswith("warning: pipeline.tables.a.stamps: it is missing")


def test_the_key_and_the_number_of_positions_are_printed(tmp_path):
    (tmp_path / "s.csv").write_text("No.,Station,Latitude,Longitude\n1,shed,40.42,-3.71\n2,van,,\n")
    said = "2 devices, 1 with a position. A message finds its row by the attribute 'station', such as 'shed'"
    assert said in checked(tmp_path, "mqtt: {devices: s.csv}")


@pytest.mark.parametrize(
    ("placement", "policy", "warns"),
    [("shared", "workers", True), ("auto", "workers", False), ("shared", "cupus", False)],
)
def test_a_policy_for_workers_conflicts_with_one_shared_process(tmp_path, placement, policy, warns):
    (tmp_path / "p.yaml").write_text(CliRunner().invoke(main, ["config", "show", policy]).stdout)
    text = f"{{processes: {{placement: {placement}}}, autoscaler: p.yaml}}"
    assert ("warning: processes.placement" in checked(tmp_path, text)) == warns
