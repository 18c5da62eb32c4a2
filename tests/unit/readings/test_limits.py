"""Every error in a file of limit values names its line, and a limit's alarm agrees with the map."""

import itertools

import pytest

from cluster.config import load_config
from cluster.errors import ConfigError
from cluster.language.filter import parse
from cluster.readings.limits import label_of, load_limits
from cluster.rules.hints import subscription_hints

FILE = """\
limits:
  - {name: x, set: s, quantity: no2, averaging: hour, value: 1, where: {a: b}}
  - {name: p, set: s, quantity: no2, averaging: hour, value: 1}
  - set: s
    quantity: no2
"""


@pytest.mark.parametrize(
    ("rest", "error"),
    [
        ("averaging: day; value: 1; name: x", "8: limits[2].name: 'x' is there twice"),
        ("name: q; averaging: day; value: 1; consecutive: 3", "9: limits[2].consecutive: 3"),
        ("name: q; averaging: year; value: 1; allowed: 3", "9: limits[2].allowed: 3"),
        ("name: q; averaging: reading; value: 1; allowed: 3", "9: limits[2].allowed: 3"),
        ("name: q; averaging: day", "4: limits[2]: needs `value`"),
        ("name: q; averaging: day; value: .inf", "8: limits[2].value: inf"),
        ("name: q; averaging: day; value: 1; low: 2", "9: limits[2].low: 2"),
        ("name: q; averaging: hour; value: 1", "4: limits[2]: 'p' and 'q' both apply"),
    ],
)
def test_an_error_names_the_file_line_and_key(tmp_path, rest, error):
    path = tmp_path / "limits.yaml"
    path.write_text(FILE + "".join(f"    {line}\n" for line in rest.split("; ")))
    with pytest.raises(ConfigError) as raised:
        load_limits(path)
    assert str(raised.value).startswith(f"{path}:{error}")


COLD = """\
limits:
  - {name: Chilled, set: Cold, quantity: temp °C, averaging: reading, low: 2, value: 8}
  - {name: Frozen, set: Cold, quantity: temp °C, averaging: reading, value: -18.5, where: {kind: [7, 'a"b', true]}}
  - {name: Fruit, set: Cold, quantity: temp °C, averaging: reading, low: 9, where: {kind: ['7', '7.5'], load: fruit}}
  - {name: Damp, set: Store, quantity: humidity, averaging: reading, value: 80}
  - {name: Daily, set: Store, quantity: temp, averaging: day, value: 20}
"""


def config_with(folder, condition, web="{limits: limits.yaml, readings: {station: truck}}"):
    (folder / "limits.yaml").write_text(COLD, encoding="utf-8")
    (folder / "c.yaml").write_text(f"web: {web}\nconditions:\n  a: {condition}\n")
    return load_config(folder / "c.yaml")


def test_the_alarm_of_a_limit_is_true_where_the_map_is_red_and_never_unknown(tmp_path):
    text = config_with(tmp_path, "{limit: Cold}").conditions["a"]
    assert text == config_with(tmp_path, "{limit: Frozen}").conditions["a"]
    assert subscription_hints(text) == []
    outside = parse(text.partition(" when ")[2].removesuffix(" per truck"))
    family = load_limits(tmp_path / "limits.yaml").families()[0]
    kinds = [None, 7, 7.0, "7", "7.0", 7.5, "7.5", 'a"b', True, "true", False, 1, "van"]
    for kind, load, temp in itertools.product(kinds, [None, "fruit", 3], [-20, -18.5, -18, 2, 8, 8.5, 9, 12]):
        reading = {name: one for name, one in {"kind": kind, "load": load, "temp °C": temp}.items() if one is not None}
        limit = next(one for one in family if all(label_of(reading.get(key)) in one.group[key] for key in one.group))
        assert outside.evaluate(reading) is (limit.excess(temp) > 0), reading


def test_the_alarm_of_a_limit_takes_a_key_and_times(tmp_path):
    config = config_with(tmp_path, "{limit: Damp, per: [customer, truck], lasting: 10m, ended_for: 30}")
    rule = "when humidity > 80.0 lasting 10m ended_for 30 per customer, truck"
    assert config.conditions == {"a": f"humidity is number then {rule}"}


@pytest.mark.parametrize(
    ("condition", "error"),
    [
        ("{limit: Cool}", "a.limit: web.limits has no limit or set 'Cool'; it has Cold, Chilled"),
        ("{limit: Store}", "write a condition for each of Damp, Daily"),
        ("{limit: Daily}", "is a limit for a mean"),
        ("{limit: Damp, lastin: 1m}", "did you mean lasting"),
        ("{limit: Damp, lasting: soon}", "'lasting' needs a time"),
    ],
)
def test_a_wrong_alarm_of_a_limit_is_explained(tmp_path, condition, error):
    with pytest.raises(ConfigError, match=rf"c\.yaml:3: conditions\..*{error}"):
        config_with(tmp_path, condition)
    with pytest.raises(ConfigError, match=r"needs the file web\.limits"):
        config_with(tmp_path, condition, web="")
