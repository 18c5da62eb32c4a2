"""Lists every cluster setting with its default and description, as YAML or as a Markdown table.

The descriptions come from the docstrings in `cluster.config`, which have one `key: description` paragraph per setting.
They describe the YAML file, so they write null for None.
"""

import inspect
import json
import re
import textwrap
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from cluster.config import Config, Settings

WIDTH = 118


class Setting(NamedTuple):
    key: str
    value: str
    """The default value as YAML."""
    remark: str
    """The default in MiB or KiB, and the allowed range if it has an upper limit. May be empty."""
    meaning: str


class Section(NamedTuple):
    """The settings under one top-level key. `key` is empty for the top-level settings themselves."""

    key: str
    meaning: str
    settings: list[Setting]


def sections() -> list[Section]:
    whole = Config()
    below = [key for key in Config.__struct_fields__ if isinstance(getattr(whole, key), Settings)]
    return [_section("", whole), *(_section(key, getattr(whole, key)) for key in below)]


def as_yaml() -> str:
    """Return the default configuration as YAML, with each setting's description as a comment."""
    lines = ["# Every setting of a cluster, with its default and what it means. List only those that you change."]
    for section in sections():
        indent = "  " if section.key else ""
        lines.append("")
        if section.key:
            lines += [*_comment(section.meaning, ""), f"{section.key}:"]
        for setting in section.settings:
            remark = f"  # {setting.remark}" if setting.remark else ""
            lines += [*_comment(setting.meaning, indent), f"{indent}{setting.key}: {setting.value}{remark}"]
    return "\n".join([*lines, ""])


def _section(key: str, settings: Settings) -> Section:
    head, *paragraphs = re.split(r"\n+(?=\w+: )", inspect.getdoc(type(settings)) or "")
    meanings = dict(" ".join(paragraph.split()).split(": ", 1) for paragraph in paragraphs)
    ranges = dict(_ranges(type(settings)))
    found = []
    for name in settings.__struct_fields__:
        value = getattr(settings, name)
        if key or not isinstance(value, Settings):
            remark = ", ".join(filter(None, (_size(name, value), ranges.get(name))))
            found.append(Setting(name, json.dumps(msgspec.to_builtins(value)), remark, meanings.get(name, "")))
    return Section(key, " ".join(head.split()), found)


def _ranges(kind: type[Settings]) -> Iterator[tuple[str, str]]:
    described = msgspec.inspect.type_info(kind)
    assert isinstance(described, msgspec.inspect.StructType)
    for field in described.fields:
        number = field.type
        if isinstance(number, msgspec.inspect.IntType | msgspec.inspect.FloatType) and number.le is not None:
            least = f"{number.ge} to" if number.ge is not None and number.ge > 1 else "at most"
            yield field.name, f"{least} {number.le}"


def _size(name: str, value: object) -> str:
    """Format a byte-size setting in KiB or MiB. Return "" for other settings and for values below 64 KiB."""
    if not isinstance(value, int) or not name.endswith("bytes") or value < 1 << 16:
        return ""
    return f"{value >> 20} MiB" if value >= 1 << 20 else f"{value >> 10} KiB"


def _comment(text: str, indent: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
