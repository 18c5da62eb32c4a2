"""The warnings of `config check` about quotas and aggregates, and its note on the table of devices."""

import msgspec
import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.tools.commands.config_warnings import _of_quotas
from actors.tools.commands.status import mqtt_line
from cluster.config import Config, config_from, load_config
from cluster.errors import ConfigError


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


def test_the_key_and_the_number_of_positions_are_printed(tmp_path):
    (tmp_path / "s.csv").write_text("No.,Station,Latitude,Longitude\n1,shed,40.42,-3.71\n2,van,,\n")
    said = "2 devices, 1 with a position (latitude 40.42 to 40.42, longitude -3.71 to -3.71)."
    said += " A message finds its row by the attribute 'station', such as 'shed'"
    assert said in checked(tmp_path, "mqtt: {devices: s.csv}")


@pytest.mark.parametrize(
    ("placement", "policy", "warns"),
    [("shared", "workers", True), ("auto", "workers", False), ("shared", "cupus", False)],
)
def test_a_policy_for_workers_conflicts_with_one_shared_process(tmp_path, placement, policy, warns):
    (tmp_path / "p.yaml").write_text(CliRunner().invoke(main, ["config", "show", policy]).stdout)
    text = f"{{processes: {{placement: {placement}}}, autoscaler: p.yaml}}"
    assert ("warning: processes.placement" in checked(tmp_path, text)) == warns


@pytest.mark.parametrize(
    ("host", "mqtt", "is_closed"),
    [
        ("0.0.0.0", "{}", True),
        ("127.0.0.1", "{}", False),
        ("0.0.0.0", "{port: 0}", False),
        ("0.0.0.0", "{enabled: false}", False),
        ("0.0.0.0", "{listeners: [{port: 1884}]}", False),
    ],
)
def test_mqtt_without_a_port_is_reported(tmp_path, host, mqtt, is_closed):
    printed = checked(tmp_path, f"{{client_port: {{host: {host}, insecure: true}}, mqtt: {mqtt}}}")
    assert ("MQTT has no port" in printed) == is_closed
    assert ("MQTT has no port" in "".join(mqtt_line([], load_config(tmp_path / "c.yaml")))) == is_closed


def test_an_ipv6_address_is_printed_in_brackets():
    assert mqtt_line(["fd00:7::1:1883"], Config()) == ["MQTT clients connect to mqtt://[fd00:7::1]:1883"]


@pytest.mark.parametrize("section", ["web", "ngsi"])
def test_an_http_port_refuses_an_authority_for_clients_that_it_would_not_check(section):
    settings = {section: {"tls": {"certificate": "server.pem", "key": "server.key", "client_ca": "ca.pem"}}}
    with pytest.raises(ConfigError, match=rf"{section}\.tls\.client_ca: this port asks no client for a certificate"):
        config_from(settings)
    config_from(settings, guarded=False)  # as when a running cluster is stopped or backed up


@pytest.mark.parametrize(("key", "meant"), [("retained", "valid"), ("rules", "conditions or folding")])
def test_a_term_of_the_manual_leads_to_its_key(key, meant):
    with pytest.raises(ConfigError, match=f"did you mean {meant}"):
        config_from({key: {}})
