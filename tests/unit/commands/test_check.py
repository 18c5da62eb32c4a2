"""`kittiwake check --against`: match counts, and the explanation when nothing matches."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from actors.cli import main


def check(filter: str, path: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["check", filter, "--against", str(path), *options], catch_exceptions=False)


@pytest.mark.parametrize(
    ("filter", "told"),
    [
        ("n02 > 40", "of 3 readings none has n02. Did you mean no2?"),
        ("level > 5", "level is text in all of 3 readings, and the filter asks for a number"),
        ("no2 > 400", ""),
        ("no2 > 40", ""),
    ],
)
def test_check_explains_why_nothing_matches(tmp_path: Path, filter: str, told: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("".join(f'{{"no2": {n}, "level": "{n}"}}\n' for n in (30, 45, 60)))
    result = check(filter, path)
    assert result.exit_code == 0
    assert result.stderr.strip() == told


def test_what_a_cluster_refuses_is_not_counted(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    wide = json.dumps({f"a{n}": n for n in range(257)})
    path.write_text(f'{wide}\n{{"a1": 1}}\n{wide}\n')
    result = check("a1 == 1", path)
    assert result.exit_code == 1
    assert result.stdout.splitlines()[-1] == "matches: 1 of 1 reading (100 %)"
    assert result.stderr == "2 readings that a cluster refuses: the publication has 257 attributes, the limit is 256\n"


def test_a_table_is_read_with_the_given_decimal_separator(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("ort;n\nkai;1,234\nhof;8,125\n")
    result = check("n > 5", path)
    assert result.exit_code == 1
    assert "a.csv:2: n is '1,234', which may be 1.234 or 1234" in result.stderr
    result = check("n > 5", path, "--decimal", ",")
    assert result.stdout.splitlines()[-1] == "matches: 1 of 2 readings (50 %)"
    assert result.stderr == "read as: semicolons, decimal commas\n"


@pytest.mark.parametrize(
    ("wide", "narrow", "answer"),
    [
        ("no2 > 40", "no2 > 50 and station == 28", "yes"),
        ("not (no2 <= 40)", "no2 > 40", "yes, the filters are equivalent"),
        ("no2 > 40", "no2 >= 40", 'no, only the other filter matches {"no2": 40}'),
        ("no2 > 40", "station == 28", 'no, only the other filter matches {"station": 28, "no2": 40}'),
        ('topic starts_with "a/b"', 'topic starts_with "a/"', 'no, only the other filter matches {"topic": "a/"}'),
        ("near(lat, lon, 40, -3, 500)", "near(lat, lon, 40, -3, 600)", "no, only"),
        ('name like "a%b%"', 'name like "a%b%c"', "not known"),
    ],
)
def test_covering_is_answered_with_a_counterexample(wide: str, narrow: str, answer: str) -> None:
    result = CliRunner().invoke(main, ["check", wide, "--covers", narrow], catch_exceptions=False)
    assert result.stdout.splitlines()[-1].startswith(f"covers:  {answer}")
    assert result.exit_code == (not answer.startswith("yes"))


def test_check_describes_areas_and_zones(tmp_path: Path) -> None:
    wkt = f"POLYGON ((24 60, {', '.join(f'25 60.{n}1' for n in range(10, 60))}, 24 60))"
    (area := tmp_path / "yard.wkt").write_text(wkt)
    (path := tmp_path / "a.jsonl").write_text('{"van": "a", "lat": 60.2, "lon": 24.9}\n')
    shown = check(f"within(lat, lon, @{area})", path).stdout
    assert "area:    latitude 60 to 60.591, longitude 24 to 25; 1 polygon, 51 vertices\n" in shown
    assert "normal:  lat >= 60.0 and lat <= 60.591 and lon >= 24.0 and lon <= 25.0 and within(" in shown
    assert shown.count("60.301") == 1
    result = check(f"exists lat then when in_zone(lat, lon, @{area}) per van", path)
    assert "1 zone, named by their ids or numbers" in result.stderr
    assert ("entered" in result.stdout, "zones:" in result.stdout) == (True, False)
    refused = CliRunner().invoke(main, ["sub", f"exists lat then when in_zone(lat, lon, @{area}) per van"])
    assert "in_zone works only in a named condition" in refused.output
