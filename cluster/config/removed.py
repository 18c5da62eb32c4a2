"""The settings that earlier releases accepted, and this one does not.

In a user's file, such a setting is an error that gives the remedy. In a document that Kittiwake wrote, such as
`run.json` or the configuration in a backup, it is dropped, so that the default applies.
"""

from typing import Any, NamedTuple


class RemovedSetting(NamedTuple):
    section: str
    """A top-level key of a configuration or of a scaling policy."""
    key: str
    remedy: str
    value: str | None = None
    """The removed value, if the key itself remains."""


REMOVED = (
    RemovedSetting("output", "budget_bytes", "write retention_bytes instead"),
    RemovedSetting("processes", "follows", "delete it; busy_cores is always compared with the load"),
    RemovedSetting("rebalancing", "follow_keys", "delete it; it had no effect"),
    RemovedSetting("forecast", "raise_only", "delete it; a forecast never lowers a size"),
    RemovedSetting("transitions", "wave_groups", "delete it; only wave_bytes limits a wave"),
    RemovedSetting("transitions", "wave_floor_bytes", "delete it; only wave_bytes limits a wave"),
    RemovedSetting("transitions", "slow_switch_ms", "delete it; only wave_bytes limits a wave"),
    RemovedSetting("transitions", "strategy", "write waves or all_at_once", value="stop_swap"),
    RemovedSetting("transition", "strategy", "write waves or all_at_once", value="stop_swap"),
)


def removal_of(path: tuple[str | int, ...], value: Any) -> str | None:
    """Return the error message if the setting at `path`, or this value of it, has been removed."""
    for one in REMOVED:
        if path == (one.section, one.key) and one.value in (None, value):
            return f"{one.value or 'this key'} has been removed: {one.remedy}"
    return None


def without_removed(document: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON document of a configuration or a scaling policy without the removed settings."""
    kept = dict(document)
    for name in {one.section for one in REMOVED}:
        if isinstance(section := document.get(name), dict):
            kept[name] = {key: value for key, value in section.items() if not removal_of((name, key), value)}
    return kept
