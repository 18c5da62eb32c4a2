"""Turns a condition that names a limit, such as `warm: {limit: Cold chain}`, into a filter and a rule.

This happens when the file is loaded, so the cluster, reloads and backups see an ordinary condition.
"""

import contextlib
from pathlib import Path
from typing import Annotated, Any

import msgspec

from cluster.config.base import Settings
from cluster.config.documents import problem_at, settings_from
from cluster.config.limits import Limit, Limits, load_limits
from cluster.config.web import WebSettings
from cluster.errors import ConfigError
from cluster.helpers.yaml_lines import Lines
from cluster.language.printer import literal_text, name_text


class LimitAlarm(Settings, frozen=True):
    """A condition that raises an alarm while a device is outside a limit of the file `web.limits`."""

    limit: str
    """The name of a limit or of a set."""
    per: str | Annotated[list[str], msgspec.Meta(min_length=1)] | None = None
    """The attributes that identify a device; by default `web.readings.station`."""
    lasting: str | None = None  # this and `ended_for` become the options of the same names in the `when` rule
    ended_for: str | None = None
    severity: str | None = None


def with_limit_alarms(document: dict[str, Any], names: list[str], folder: Path, lines: Lines) -> dict[str, Any]:
    """Return the configuration's document with these conditions as text. Raises ConfigError."""
    source, conditions = lines.source, dict(document["conditions"])
    web_section = document["web"] if isinstance(document.get("web"), dict) else {}
    used = {key: web_section[key] for key in ("limits", "readings") if web_section.get(key) is not None}
    web = settings_from(used, WebSettings, source, lines, ("web",))
    if web.limits is None:
        raise ConfigError(problem_at(source, lines, ("conditions", names[0], "limit"), "needs the file web.limits"))
    limits = load_limits(folder / Path(web.limits).expanduser())
    for name in names:
        alarm = settings_from(conditions[name], LimitAlarm, source, lines, ("conditions", name))
        try:
            family = _family_named(alarm.limit, limits)
        except LookupError as error:
            raise ConfigError(problem_at(source, lines, ("conditions", name, "limit"), str(error))) from None
        per = alarm.per or web.readings.station
        times = {"lasting": alarm.lasting, "ended_for": alarm.ended_for}
        options = "".join(f" {option} {time}" for option, time in times.items() if time is not None)
        key = ", ".join(map(name_text, [per] if isinstance(per, str) else per))
        text = f"{name_text(family[0].quantity)} is number then when {_outside(family)}{options} per {key}"
        conditions[name] = text if alarm.severity is None else {"filter": text, "severity": alarm.severity}
    return document | {"conditions": conditions}


def _family_named(name: str, limits: Limits) -> list[Limit]:
    """Return a limit with its alternatives, as the map applies them. Raises LookupError with the reason."""
    families = limits.families()
    matching = [family for family in families if any(one.name == name for one in family)]
    matching = matching or [family for family in families if family[0].set == name]
    if not matching:
        known = ", ".join(dict.fromkeys(text for one in limits.limits for text in (one.set, one.name)))
        raise LookupError(f"web.limits has no limit or set {name!r}; it has {known}")
    if len(matching) > 1:
        choices = ", ".join(family[0].name for family in matching)
        raise LookupError(f"the set {name!r} has independent limits; write a condition for each of {choices}")
    if matching[0][0].averaging != "reading":
        example = f"when mean({name_text(matching[0][0].quantity)}, 1h) > ..."
        raise LookupError(f"{name!r} is a limit for a mean, not for each reading; write a rule such as `{example}`")
    return matching[0]


def _outside(family: list[Limit]) -> str:
    """Return an expression that is true for a reading outside the first limit that applies to it, and else false.

    It must never be unknown, as `kind == "freezer"` is without `kind`, because unknown does not end an alarm.
    """
    cases, not_in_earlier_groups = [], list[str]()
    for limit in family:
        bounds = zip("<>", (limit.low, limit.value), strict=True)
        beyond = " or ".join(
            f"{name_text(limit.quantity)} {sign} {item!r}" for sign, item in bounds if item is not None
        )
        in_group = [
            f"{name_text(name)} in ({', '.join(text for label in sorted(labels) for text in _literals(label))})"
            for name, labels in limit.group.items()
        ]
        not_in_group = [f"({' and '.join(in_group)}) is not true"] if in_group else []
        parts = [*not_in_earlier_groups, *(f"not {item}" for item in not_in_group)]
        cases.append(" and ".join([*parts, f"({beyond})"]) if parts else beyond)
        not_in_earlier_groups += not_in_group
    return " or ".join(cases)


def _literals(label: str) -> list[str]:
    """Return the values that have this text, because groups are compared as text: `7` stands for "7" and 7."""
    with contextlib.suppress(msgspec.DecodeError):
        value = msgspec.json.decode(label, type=bool | int | float)
        if literal_text(value) == label and not label.endswith(".0"):
            return [literal_text(label), label]
    return [literal_text(label)]
