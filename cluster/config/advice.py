"""Says what to write for a setting, from its type and its name. Values are never repeated, because some are secrets."""

import functools
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

import msgspec

from cluster.helpers.duration import DURATION
from cluster.helpers.units import Unit, unit_of

PATTERNS = {
    "^[a-z0-9][a-z0-9-]{0,62}$": "up to 63 lowercase letters, digits and hyphens, such as cold-store",
    "^[a-z0-9][a-z0-9_-]{0,62}$": "up to 63 lowercase letters, digits, hyphens and underscores, such as city-air",
    r"^[A-Za-z0-9._-]{1,64}\Z": "up to 64 letters, digits, dots, hyphens and underscores, such as devices",
    r"^[A-Za-z0-9._-]{1,249}\Z": "up to 249 letters, digits, dots, hyphens and underscores, such as readings",
    r"^[A-Za-z0-9._-]+\Z": "a host name without a scheme or a port, such as air.example",
    "^([^/+#$][^/+#]*)?$": "one topic level without wildcards or a leading $, such as where",
    "^postgres(ql)?://": "a PostgreSQL URL, such as postgresql://kittiwake@db.example/kittiwake",
    "^https?://": "an HTTP URL, such as https://grafana.example",
    r"^https?://\S+\Z": "an HTTP URL, such as https://app.example/notify",
    "^https?://[^/?#@]+/?$": "an HTTP URL without a path or a login, such as https://storage.example:8333",
    r"^https?://[A-Za-z0-9*.:-]+/?\Z": "an HTTP URL without a path, such as https://city.example",
    r"^https?://(\{s\}\.)?[A-Za-z0-9.:-]+/\S+\Z": "a URL template, such as https://tiles.example/{z}/{x}/{y}.png",
    r"^[^\x00]+\Z": "an attribute's name of up to 256 characters, such as temp",
    rf"^(none|all|{DURATION})$": "none, all, or a duration such as 7d",
}
"""What to write for each regular expression in the settings."""


class Choice(NamedTuple):
    """One member of a setting's union type, or its only type."""

    kind: Any
    limits: msgspec.Meta = msgspec.Meta()
    is_file: bool = False

    @property
    def is_section(self) -> bool:
        return isinstance(self.kind, type) and issubclass(self.kind, msgspec.Struct)

    def unit(self, name: str) -> Unit | None:
        is_fraction = self.kind is float and 1 in (self.limits.le, self.limits.lt)
        return unit_of(name, is_fraction=is_fraction) if self.kind in (int, float) else None


def choices_of(kind: Any) -> list[Choice]:
    if get_origin(kind) is Annotated:
        inner, *notes = get_args(kind)
        limits = next((one for one in notes if isinstance(one, msgspec.Meta)), msgspec.Meta())
        return [Choice(inner, limits, "file" in notes)]
    if get_origin(kind) in (Union, UnionType):
        return [inner for member in get_args(kind) for inner in choices_of(member)]
    return [Choice(kind)]


@functools.cache
def fields_of(section: Any) -> dict[str, msgspec.structs.FieldInfo]:
    return {field.encode_name: field for field in msgspec.structs.fields(section)}


def fits(value: Any, kind: Any) -> bool:
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return False
    return True


def what_to_write(kind: Any, name: str) -> str:
    """Describe the valid values of a setting, such as "a whole number of bytes, or a size such as 64MiB"."""
    choices = choices_of(kind)
    implied: list[Any] = [NoneType, *[int] * any(one.kind is float for one in choices)]
    implied += [str] * any(one.unit(name) for one in choices)  # such text is a number with its unit
    return ", or ".join(dict.fromkeys(_described(one, name) for one in choices if one.kind not in implied))


def _described(choice: Choice, name: str) -> str:
    kind, limits, arguments = choice.kind, choice.limits, get_args(choice.kind)
    if kind in (int, float):
        return _number(choice, name)
    if kind is bool or get_origin(kind) is Literal:
        words = [str(one).lower() if isinstance(one, bool) else one for one in arguments or (True, False)]
        words = [word if word[0].isalnum() else repr(word) for word in words]
        return " or ".join(words) if len(words) < 3 else f"one of {', '.join(words)}"
    if choice.is_section:
        tag, fields = kind.__struct_config__.tag_field, fields_of(kind)
        keys = [tag] if tag else [key for key in fields if fields[key].required] or list(fields)[:2]
        return f"a section, as in {{{', '.join(f'{key}: ...' for key in keys)}}}"
    if get_origin(kind) is dict:
        return "a section with an entry for each name, as in {NAME: ...}"
    least, most = limits.min_length, limits.max_length
    if get_origin(kind) is tuple and ... not in arguments:
        least = most = len(arguments)
    if kind is str:
        text = "the path of a file" if choice.is_file else f"text{_length(least, most, 'characters')}"
        return PATTERNS.get(limits.pattern, f"text that matches {limits.pattern}") if limits.pattern else text
    return f"a list{_length(least, most, 'entries')}, as in [A, B], where each is {what_to_write(arguments[0], name)}"


def _length(least: int | None, most: int | None, noun: str) -> str:
    if most is None:
        return f" of {least} or more {noun}" if least else ""
    return f" of {'' if least == most else f'{least} to ' if least else 'up to '}{most} {noun}"


def _number(choice: Choice, name: str) -> str:
    unit, limits = choice.unit(name), choice.limits
    bounds = {"above": limits.gt, "at least": limits.ge, "below": limits.lt, "at most": limits.le}
    span = " and ".join(f"{word} {bound:.15g}" for word, bound in bounds.items() if bound is not None)
    text = "a whole number" if choice.kind is int else "a number"
    text += (f" of {unit.name}" if unit and unit.name else "") + (f" ({span})" if span else "")
    if unit is None:
        return text
    valid = (one for one in unit.examples if fits(unit.read(one), Annotated[choice.kind, limits]))
    return f"{text}, or {unit.form} such as {next(valid, unit.examples[0])}"
