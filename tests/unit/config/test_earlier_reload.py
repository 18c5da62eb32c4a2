"""`kittiwake reload` when the command and the cluster are of different releases."""

import msgspec
import pytest

from actors.broker.startup.run_files import ConfigFile, RunFile
from actors.tools.lifecycle.reloading import _plan, describe_file
from cluster.config import load_config
from cluster.config.changes import fingerprints
from cluster.config.portable import portable
from cluster.readings.devices import with_devices


def test_an_unchanged_file_is_no_change_for_a_cluster_of_0_22(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    (tmp_path / "s.csv").write_text("index,station,lat,lon\n1,shed,1,2\n")
    (path := tmp_path / "c.yaml").write_text("mqtt: {devices: {file: s.csv}}")
    config = load_config(path)
    written, running = (portable(one) for one in (config, with_devices(config)))
    for settings in (written, running):
        del settings["hide_empty"], settings["mqtt"]["devices"]["second_key"]
        settings["client_limits"]["worst_case_steps"] = 50_000
    run = RunFile(config.name, 1, "", 0, "", [], settings=written)
    plan = _plan(run, config, fingerprints(running), str(path))
    assert (plan.live, plan.restart) == ([], [])


@pytest.mark.parametrize(("follows", "restart"), [("cpu", []), ("load", ["processes.follows"])])
def test_a_cluster_of_0_23_follows_the_cpu_time(tmp_path, monkeypatch, follows, restart):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    (path := tmp_path / "c.yaml").write_text(f"processes: {{follows: {follows}}}")
    settings = msgspec.to_builtins(config := load_config(path))
    del settings["processes"]["follows"]
    run = RunFile(config.name, 1, "", 0, "", [], settings=settings)
    assert _plan(run, config, fingerprints(settings), str(path)).restart == restart


@pytest.mark.parametrize(("pace", "restart"), [(None, []), (500, []), (200, ["rebalancing.clients_per_s"])])
def test_the_former_default_pace_is_no_change(tmp_path, monkeypatch, pace, restart):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    (path := tmp_path / "c.yaml").write_text(f"rebalancing: {{clients_per_s: {pace}}}" if pace else "{}")
    settings = msgspec.to_builtins(config := load_config(path))
    settings["rebalancing"]["clients_per_s"] = 500
    run = RunFile(config.name, 1, "", 0, "", [], settings=settings)
    assert _plan(run, config, fingerprints(settings), str(path)).restart == restart


def changes_for(tmp_path, text, running):
    (path := tmp_path / "c.yaml").write_text(text)
    config = load_config(path)
    run = RunFile(config.name, 1, "", 0, "", [], file=ConfigFile(str(path), running))
    plan = _plan(run, config, running, str(path))
    return plan.live + plan.restart


def test_a_key_that_the_cluster_lacks_is_a_change_only_if_the_file_sets_it(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    text = "{mqtt: {topic_aliases: 5, listeners: [{port: 1884}]}, client_port: {tls: {certificate: a, key: b}}}"
    (tmp_path / "c.yaml").write_text(text)
    chosen = {"mqtt.topic_aliases", "mqtt.listeners[0].port", "client_port.tls.certificate", "client_port.tls.key"}
    assert set(changes_for(tmp_path, text, {})) - {"data_directory"} == chosen


def test_a_new_listener_with_only_defaults_is_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    assert "mqtt.listeners[0].port" in changes_for(tmp_path, "mqtt: {listeners: [{}]}", {})


@pytest.mark.parametrize("before", ["{}", "hide_empty: true"])
@pytest.mark.parametrize("after", ["{}", "hide_empty: true"])
def test_a_setting_whose_default_is_not_shown_is_a_change_when_it_gets_a_value_and_when_it_loses_it(
    tmp_path, monkeypatch, before, after
):
    monkeypatch.setattr("actors.tools.lifecycle.reloading.reloaded_sinks", lambda _: None)
    (path := tmp_path / "c.yaml").write_text(before)
    changes = changes_for(tmp_path, after, describe_file(str(path)).fingerprints)
    assert changes == ["hide_empty"] * (before != after)
