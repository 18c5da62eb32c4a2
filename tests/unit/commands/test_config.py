"""`kittiwake config`: the example files, from a checkout and from an installed package."""

import re
import tomllib
from pathlib import Path

import msgspec
import pytest
import yaml
from click.testing import CliRunner

from actors.cli import main
from actors.tools.commands import config
from cluster.config import Config, config_from

ROOT = Path(__file__).parents[3]


def run(*arguments):
    return CliRunner().invoke(main, ["config", *map(str, arguments)])


def test_each_file_is_listed_with_a_sentence_of_its_own():
    done = run("list")
    assert done.exit_code == 0
    for line in done.stdout.splitlines():
        assert re.fullmatch(r"\S+  +[A-Z].*\.", line), line
    names = [line.split()[0] for line in done.stdout.splitlines()]
    assert {"cluster", "local", "limits", "rules/alerts", "grafana/dashboards/overview", "service"} <= {*names}


@pytest.mark.parametrize("name", ["rules/alerts", "alerts", "alerts.yml", "configs/rules/alerts.yml"])
def test_a_file_goes_by_its_path_and_by_its_name(name):
    assert run("show", name).stdout == (ROOT / "configs/rules/alerts.yml").read_text()


def test_a_wrong_name_gives_the_right_ones():
    done = run("show", "clutser")
    assert done.exit_code == 1
    assert "'clutser'" in done.stderr
    assert "cluster, " in done.stderr


def test_a_package_has_each_file():
    """The wheel's file list in pyproject.toml includes every example file of a checkout."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    included = project["tool"]["hatch"]["build"]["targets"]["wheel"]["force-include"]
    for path in config._files().values():
        inside = path.relative_to(ROOT).as_posix()
        places = [f"{included[part]}{inside[len(part) :]}" for part in included if inside.startswith(part)]
        assert f"kittiwake/{inside}" in places


def test_the_settings_are_a_file_with_all_defaults_each_explained():
    shown = run("show", "settings").stdout
    assert config_from(yaml.safe_load(shown)) == Config()
    assert yaml.safe_load(shown) == msgspec.to_builtins(Config())
    assert re.search(r"\n  # A client with the `block` policy .*\n(  # .*\n)*  stall_ms: 30000\n", shown)


def test_copies_are_whole_and_what_is_there_stays(tmp_path):
    (tmp_path / "local.yaml").write_text("mine")
    done = run("copy", tmp_path)
    assert done.exit_code == 0
    assert "1 existing files kept" in done.stderr
    assert (tmp_path / "local.yaml").read_text() == "mine"
    rules = yaml.safe_load((tmp_path / "prometheus.yml").read_text())["rule_files"]
    assert [path for pattern in rules for path in tmp_path.glob(pattern)]
    assert (tmp_path / "grafana/dashboards/overview.json").is_file()


def test_the_unit_starts_this_program_with_the_whole_path_of_the_file(tmp_path):
    settings = tmp_path / "100 % mine.yaml"
    settings.write_text("name: mine")
    unit = run("show", "service", "--config", settings).stdout
    command = next(line for line in unit.splitlines() if line.startswith("ExecStart="))
    assert command.startswith("ExecStart=/")
    assert {"Type=notify", "TimeoutStartSec=infinity"} <= set(unit.splitlines())
    assert command.endswith(f" up --config '{tmp_path}/100 %% mine.yaml'")
    assert run("show", "local", "--config", settings).exit_code == 2


def test_the_unit_is_printed_although_the_variable_names_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("KITTIWAKE_CONFIG", str(tmp_path))
    done = run("show", "service")
    assert (done.exit_code, " up\n" in done.stdout) == (0, True)
    assert "not a file, so the unit uses the defaults" in done.stderr
