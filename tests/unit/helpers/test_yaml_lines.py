"""YAML settings are parsed the way a human reader would expect."""

from datetime import date
from typing import Any

import msgspec
import pytest

from cluster.config import settings_from
from cluster.errors import ConfigError
from cluster.helpers.yaml_lines import FILE_BYTES, Lines


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    name: str = ""
    label: str | None = None
    names: list[str] = []
    count: int = 0
    open: bool = False
    delay_ms: int = 0
    wait_s: float = 0.0


def lines(text: str) -> Lines:
    return Lines(text.encode(), "s.yaml")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("010", 10),
        ("08", 8),
        ("-007", -7),
        ("0", 0),
        ("0x10", 16),
        ("1e3", 1000),
        ("1.5e-3", 0.0015),
        ("1_000", 1000),
        ("yes", True),
        ("off", False),
        ("1:30", "1:30"),
        ("22:22:22", "22:22:22"),
        ("2026-03-01", date(2026, 3, 1)),
        ("'010'", "010"),
        ("~", None),
    ],
)
@pytest.mark.parametrize("padding", [0, FILE_BYTES])
def test_scalars(text: str, value: object, padding: int) -> None:
    found = Lines(f"a: {text}\n#{'x' * padding}".encode(), "s.yaml", 2 * FILE_BYTES).value["a"]
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("delay_ms", "1:30", 90_000),
        ("delay_ms", "0:30", 30_000),
        ("delay_ms", "0.5s", 500),
        ("delay_ms", "90", 90),
        ("wait_s", "1:30", 90),
        ("wait_s", "10:00", 600),
        ("wait_s", "1:30:00", 5400),
        ("wait_s", "'0:30'", 30),
        ("wait_s", "1h 30m", 5400),
        ("wait_s", "250ms", 0.25),
        ("horizon", "2min", 120),
        ("horizon", "auto", "auto"),
        ("wait_s", "1:90", "1:90"),
        ("time", "1:30", "1:30"),
        ("clients_per_s", "1m", "1m"),
    ],
)
def test_durations_are_in_the_unit_of_their_key(key: str, text: str, value: object) -> None:
    assert lines(f"a: [{{{key}: {text}}}]").value == {"a": [{key: value}]}


@pytest.mark.parametrize(
    ("text", "field", "value"),
    [
        ("name: no", "name", "no"),
        ("name: 010", "name", "010"),
        ("name: 1.10", "name", "1.10"),
        ("label: 2026-03-01", "label", "2026-03-01"),
        ("label: null", "label", None),
        ("names: [a, yes, 12e3, 7]", "names", ["a", "yes", "12e3", "7"]),
        ("open: yes", "open", True),
        ("count: 010", "count", 10),
    ],
)
def test_text_where_text_is_meant(text: str, field: str, value: object) -> None:
    document = lines(text)
    assert getattr(settings_from(document.value, Settings, "s.yaml", document), field) == value


@pytest.mark.parametrize(
    ("text", "reason"), [("count: 1:30", "a whole number"), ("count: yes", "a whole number"), ("name: [a]", "text")]
)
def test_what_fits_in_no_way_is_refused(text: str, reason: str) -> None:
    document = lines(text)
    with pytest.raises(ConfigError, match=f"write {reason}"):
        settings_from(document.value, Settings, "s.yaml", document)


def test_a_key_given_twice_names_both_lines() -> None:
    with pytest.raises(ConfigError, match=r"s\.yaml:3: a is given twice, first in line 1"):
        lines("a: {x: 1}\nb: 2\na: {y: 2}\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encodings(encoding: str) -> None:
    found: Any = Lines("ort: Köln\r\n".encode(encoding), "s.yaml").value
    assert found == {"ort": "Köln"}


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16", 1), ("utf-16-le", 1)])
def test_another_encoding_is_refused(encoding: str, line: int) -> None:
    with pytest.raises(ConfigError, match=f"s.yaml:{line}: not UTF-8 text; save the file as UTF-8"):
        Lines("a: 1\r\nort: Köln\r\n".encode(encoding), "s.yaml")
