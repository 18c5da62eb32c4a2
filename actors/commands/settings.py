"""Every setting of a cluster with its default and its meaning: as a YAML file, and as the manual's table.

The meanings are those in the docstrings of `cluster.config`, where each key has a paragraph `key: meaning`. They speak
of the YAML file, so Python's None is null there.
"""

from __future__ import annotations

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
    """One key.

    value:  its default, as YAML.
    remark: the default in MiB or KiB, and the allowed numbers if they have an upper limit; may be empty.
    """

    key: str
    value: str
    remark: str
    meaning: str


class Section(NamedTuple):
    """Settings that stand below one key; key is empty for those at the top of the file."""

    key: str
    meaning: str
    settings: list[Setting]


def sections() -> list[Section]:
    """Return all settings in the order of the file."""
    whole = Config()
    below = [key for key in Config.__struct_fields__ if isinstance(getattr(whole, key), Settings)]
    return [_section("", whole), *(_section(key, getattr(whole, key)) for key in below)]


def as_yaml() -> str:
    """Return the defaults as a cluster's YAML file, each below a comment with its meaning."""
    lines = ["# Every setting of a cluster, with its default and what it means. A file needs those alone that differ."]
    for section in sections():
        indent = "  " if section.key else ""
        lines.append("")
        if section.key:
            lines += [*_comment(section.meaning, ""), f"{section.key}:"]
        for setting in section.settings:
            remark = f"  # {setting.remark}" if setting.remark else ""
            lines += [*_comment(setting.meaning, indent), f"{indent}{setting.key}: {setting.value}{remark}"]
    return "\n".join([*lines, ""])


def as_table() -> str:
    """Return the defaults as a Markdown table, for the manual."""
    lines = ["| key | default | meaning |", "|---|---|---|"]
    for section in sections():
        if section.key:
            lines.append(f"| **`{section.key}:`** | | **{section.meaning}** |")
        for setting in section.settings:
            remark = f" ({setting.remark})" if setting.remark else ""
            lines.append(f"| `{setting.key}` | `{setting.value}`{remark} | {setting.meaning} |")
    return "\n".join(lines)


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
    """Yield the keys whose numbers have an upper limit, with what is allowed."""
    described = msgspec.inspect.type_info(kind)
    assert isinstance(described, msgspec.inspect.StructType)
    for field in described.fields:
        number = field.type
        if isinstance(number, msgspec.inspect.IntType | msgspec.inspect.FloatType) and number.le is not None:
            least = f"{number.ge} to" if number.ge is not None and number.ge > 1 else "at most"
            yield field.name, f"{least} {number.le}"


def _size(name: str, value: object) -> str:
    """Return a default in bytes as people say it; nothing for what is small or no size."""
    if not isinstance(value, int) or not name.endswith("bytes") or value < 1 << 16:
        return ""
    return f"{value >> 20} MiB" if value >= 1 << 20 else f"{value >> 10} KiB"


def _comment(text: str, indent: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent=f"{indent}# ", subsequent_indent=f"{indent}# ")
