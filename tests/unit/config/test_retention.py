"""A retention that probably has the wrong unit is refused, because it would delete the output."""

import pytest

from cluster.config import load_config
from cluster.errors import ConfigError


def output_with(tmp_path, setting):
    (file := tmp_path / "broker.yaml").write_text(f"output: {{path: output, {setting}}}\n")
    return load_config(file).output


@pytest.mark.parametrize(
    ("setting", "remedy"),
    [
        ("retention_age_s: 6m", "180d for months, or 360s for minutes"),
        ("retention_age_s: 120m", "3600d for months"),
        ("retention_bytes: 50", "write at least 1MiB"),
        ("budget_bytes: 8GiB", "write retention_bytes"),
    ],
)
def test_it_is_an_error_with_the_remedy(tmp_path, setting, remedy):
    with pytest.raises(ConfigError, match=f"broker.yaml.*output.{setting.partition(':')[0]}.*{remedy}"):
        output_with(tmp_path, setting)


@pytest.mark.parametrize(("age", "age_s"), [("360s", 360), ("360", 360), ("1h 30m", 5400), ("7d", 604_800)])
def test_an_unambiguous_age_is_accepted(tmp_path, age, age_s):
    assert output_with(tmp_path, f"retention_age_s: {age}").retention_age_s == age_s
