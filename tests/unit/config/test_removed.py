"""Removed settings: an error in a user's file, and dropped from what an earlier release wrote."""

import os

import msgspec
import pytest

from actors.broker.startup.run_files import RunFile, running_at
from autoscaler.policy import ScalingPolicy
from autoscaler.policy_file import load_policy, policy_of
from cluster.config import Config, ProcessSettings, load_config
from cluster.config.removed import REMOVED
from cluster.errors import ConfigError
from tests.support.manual import ROOT


def with_removed(settings):
    document = msgspec.to_builtins(settings)
    for one in REMOVED:
        if one.section in document:
            document[one.section][one.key] = one.value
    return document


@pytest.mark.parametrize("removed", REMOVED, ids=lambda one: f"{one.section}.{one.key}")
def test_a_removed_setting_in_a_file_is_an_error_with_the_remedy(tmp_path, removed):
    text = f"apiVersion: x\n{removed.section}:\n  {removed.key}: {removed.value or 'true'}\n"
    (path := tmp_path / "c.yaml").write_text(text)
    with pytest.raises(ConfigError) as error:
        load_config(path) if removed.section in Config.__struct_fields__ else policy_of(text.encode(), "c.yaml")
    line = next(one for one in str(error.value).splitlines() if f"c.yaml:3: {removed.section}.{removed.key}: " in one)
    assert line.endswith(f"has been removed: {removed.remedy}")


def test_the_run_file_of_an_earlier_release_keeps_its_other_settings(tmp_path):
    config = Config(name="old", data_directory=str(tmp_path), processes=ProcessSettings(busy_cores=0.5))
    policy = load_policy(ROOT / "configs/workers.yaml")
    run = msgspec.to_builtins(RunFile("old", os.getpid(), "127.0.0.1", 1, "00", []))
    run |= {"settings": with_removed(config), "policy": with_removed(policy)}
    (tmp_path / "run.json").write_bytes(msgspec.json.encode(run))
    found = running_at(tmp_path)
    assert found.config == config
    assert msgspec.convert(found.run.policy, ScalingPolicy) == policy
