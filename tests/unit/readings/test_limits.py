"""Every error in a file of limit values names its line."""

import pytest

from cluster.errors import ConfigError
from cluster.readings.limits import load_limits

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
