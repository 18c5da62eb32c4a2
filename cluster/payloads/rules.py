"""Matches topics against the configured payload rules. The first rule whose `topic` matches applies.

topic: v3/{app}/devices/{device}/up     {name} captures a level, {name...} the rest; + and # are wildcards
root: uplink_message.decoded_payload    the path to the readings in a payload
value: "{name}"                         the attribute name for a scalar payload, here taken from the topic
"""

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from cluster.errors import ConfigError
from cluster.payloads.device_messages import READING
from cluster.payloads.flattening import NAME_BYTES
from cluster.payloads.mapping import ValueMapping
from cluster.payloads.positions import COORDINATES, PositionSources
from cluster.payloads.presets import HOST_STATE, KINDS_BY_PAYLOAD, PRESETS, SIDE_TOPICS, STANDARD_TOPICS, Preset
from cluster.wire.content import About

AUTO: Final = "auto"
"""The format of a rule that leaves the format to be detected."""

_PLACE = re.compile(r"\{([^{}/]+?)(\.\.\.)?\}")  # a placeholder: `{name}` or `{name...}`
_NO_PRESET: Final = Preset("", {})
_STANDARD = re.compile(STANDARD_TOPICS)
_KINDS_BY_PAYLOAD = {kind: re.compile(pattern) for kind, pattern in KINDS_BY_PAYLOAD.items()}


class PayloadRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A rule for converting the payloads of matching topics. `cluster.config.MqttPayload` describes the fields."""

    topic: str = ""
    root: str = ""
    value: str = "value"
    preset: str | None = None
    format: str = AUTO
    attributes: dict[str, str | list[str]] = {}
    numbers: bool | list[str] = False
    lists: bool = True
    timezone: str | None = None
    split: bool = True
    units_per_degree: int = 1


class TopicMeaning(msgspec.Struct, frozen=True):
    """How one topic's messages become attributes, according to the payload rule that matches the topic."""

    attributes: dict[str, str]
    """The topic levels that the rule captures, by name."""
    root: tuple[str, ...] = ()
    value: str = "value"
    format: str = AUTO
    lists: bool = True
    mapping: ValueMapping | None = None
    is_plain: bool = True
    """Whether flat JSON payloads can take the fast path.

    If so, the attributes are just the object's members and the captured topic levels.
    """
    keeps_paths: bool = False
    """Whether values are also available under their full path from the top of the payload.

    Set for presets, so that a preset's `root` does not break filters that use the full paths.
    """
    split: bool = True
    """Whether each reading of a message is a publication of its own."""
    batch_key: str = ""
    """See `Preset.batch_key`. A rule with a `root` has none."""
    side: About | None = None
    """The kind of message and its device, on a side topic such as that for commands (`device_messages.py`)."""

    @property
    def has_local_times(self) -> bool:
        """Whether a time without a zone is in a zone that may repeat an hour."""
        return self.mapping is not None and self.mapping.has_local_times

    def about(self, payload: bytes) -> About | None:
        """Return the mark of a message on this topic, or None for an ordinary reading."""
        side = self.side
        if side and (kinds := _KINDS_BY_PAYLOAD.get(side.kind)):
            return About(str(found.lastgroup), side.names) if (found := kinds.search(payload)) else None
        return side

    def splits(self, payload: bytes) -> bool:
        """Return whether a message is split. A command, a list of devices and the like have no readings."""
        return self.split and (self.side is None or (about := self.about(payload)) is None or about.kind == READING)


class CompiledRule:
    """A payload rule whose topic pattern is compiled to a regular expression."""

    def __init__(self, rule: PayloadRule, has_devices: bool, preset: Preset = _NO_PRESET, suffix: str = "") -> None:
        """Compile the rule. Raises ConfigError if it is invalid.

        With a `suffix`, the rule matches its topics only if they are followed by it.
        """
        self._pattern, self._names = _topic_pattern(rule.topic)
        self._unless = re.compile(preset.unless) if preset.unless else None
        self._suffix = suffix
        unknown = {found[1] for found in _PLACE.finditer(rule.value)} - set(self._names)
        if unknown or not rule.value:
            raise ConfigError(f"value names {sorted(unknown) or 'nothing'}, which is no level of the topic")
        if taken := sorted(rule.attributes.keys() & set(self._names)):
            if rule.preset is None:
                raise ConfigError(f"attributes.{taken[0]} is also a level of the topic")
            others = {name: paths for name, paths in rule.attributes.items() if name not in taken}
            rule = msgspec.structs.replace(rule, attributes=others)
        sources = {name: [paths] if isinstance(paths, str) else paths for name, paths in rule.attributes.items()}
        timezone = preset.timezone if rule.timezone is None else rule.timezone
        if rule.timezone not in (None, "UTC"):
            sources.setdefault("time", ["time"])
        has_position = any(name in sources for name in COORDINATES)
        position = PositionSources(sources, rule.units_per_degree, preset.registered) if has_position else None
        mapping = ValueMapping(sources, rule.numbers, timezone, position) if sources or rule.numbers else None
        self._sides = [(kind, re.compile(old), new) for kind, old, new in SIDE_TOPICS.get(rule.preset or "", ())]
        root = tuple(rule.root.split(".")) if rule.root else ()
        is_plain = not (root or mapping or has_devices) and rule.format in (AUTO, "json")
        self.general = TopicMeaning(  # the part that is the same for all matching topics
            {},
            root,
            rule.value,
            rule.format,
            rule.lists,
            mapping,
            is_plain,
            rule.preset is not None,
            rule.split,
            "" if root else preset.batch_key,
        )

    def meaning(self, topic: str) -> TopicMeaning | None:
        """Return how this payload rule reads the topic's messages, or None if the topic does not match."""
        if not topic.endswith(self._suffix):
            return None
        found = self._pattern.fullmatch(topic := topic.removesuffix(self._suffix))
        if found is None or (self._unless is not None and self._unless.search(topic)):
            return None
        levels = dict(zip(self._names, found.groups(), strict=True))
        value = _PLACE.sub(lambda place: levels[place[1]], self.general.value)
        if not value or value == "topic" or len(value.encode()) > NAME_BYTES:
            value = "value"
        return msgspec.structs.replace(self.general, attributes=levels, value=value)

    def side(self, topic: str) -> About | None:
        """Return what a side topic of this rule's preset is about, or None for any other topic."""
        for kind, pattern, replacement in self._sides:
            if not pattern.search(topic):
                continue
            if replacement == "#":  # the topic belongs to no device
                return About(kind)
            if found := self._pattern.fullmatch(pattern.sub(replacement, topic, 1)):
                levels = {} if kind == "bridge" else dict(zip(self._names, found.groups(), strict=True))
                # `name` is a preset's level for the quantity, and an empty level is one that the side topic lacks.
                levels = {name: level for name, level in levels.items() if level and name != "name"}
                sources = self.general.mapping.sources.items() if self.general.mapping else ()
                mapped = {name: levels[paths[0]] for name, paths in sources if paths and paths[0] in levels}
                return About(kind, levels | mapped)
        return None


def meaning_of(topic: str, rules: list[CompiledRule], default: TopicMeaning) -> TopicMeaning:
    """Apply the first rule that matches. Only the presets up to that rule can make the topic a side topic."""
    side = About(str(found.lastgroup)) if (found := _STANDARD.search(topic)) else None
    meaning = None
    for rule in rules:
        side = side or rule.side(topic)
        if meaning := rule.meaning(topic):
            break
    if meaning and side and side.kind == HOST_STATE:  # others use `STATE/+` too, and then have a rule for it
        side = None
    return msgspec.structs.replace(meaning or default, side=side) if side else meaning or default


def compile_rules(rules: tuple[PayloadRule, ...], has_devices: bool) -> list[CompiledRule]:
    """Expand the presets and compile the rules. Raises ConfigError, which identifies the rule by its position."""
    compiled, last = [], []
    for number, rule in enumerate(rules, 1):
        try:
            for one, preset in _expanded(rule):
                compiled.append(CompiledRule(one, has_devices, preset))
                if preset.suffix:
                    last.append(CompiledRule(one, has_devices, preset, preset.suffix))
        except ConfigError as error:
            raise ConfigError(f"payload rule {number} ({rule.topic or rule.preset or 'empty'}): {error}") from None
    if has_devices:  # the table applies to every topic
        last.append(CompiledRule(PayloadRule("#"), has_devices))
    return compiled + last


def _expanded(rule: PayloadRule) -> Iterator[tuple[PayloadRule, Preset]]:
    """Yield the rule once for each topic pattern of its preset. The rule's own settings override the preset's."""
    if rule.units_per_degree != 1 and not rule.attributes.keys() >= set(COORDINATES):
        raise ConfigError("units_per_degree needs the paths of both lat and lon in attributes")
    if rule.preset is None:
        if not rule.topic:
            raise ConfigError("a rule needs a topic or a preset")
        yield rule, _NO_PRESET
        return
    if rule.preset not in PRESETS:
        raise ConfigError(f"the presets are {', '.join(PRESETS)}")
    for preset in PRESETS[rule.preset][: 1 if rule.topic else None]:
        merged = msgspec.structs.replace(
            rule,
            topic=rule.topic or preset.topic,
            root=rule.root or preset.root,
            value=preset.value if rule.value == "value" else rule.value,
            format=preset.format if rule.format == AUTO else rule.format,
            attributes={**preset.attributes, **rule.attributes},
            numbers=rule.numbers or preset.numbers,
        )
        has_own_position = rule.attributes.keys() >= set(COORDINATES)
        yield merged, preset._replace(registered=()) if has_own_position else preset


def _topic_pattern(topic_filter: str) -> tuple[re.Pattern[str], tuple[str, ...]]:
    """Compile a rule's `topic`, and return it with the names of its captured levels."""
    levels = topic_filter.split("/")
    pattern, names = [], []
    for at, level in enumerate(levels):
        placeholder = _PLACE.fullmatch(level)
        takes_rest = level == "#" or (placeholder is not None and placeholder[2] is not None)
        if takes_rest and at < len(levels) - 1:
            raise ConfigError(f"{level} must be the last level")
        if placeholder is not None:
            names.append(placeholder[1])
            pattern.append("(.+)" if takes_rest else "([^/]*)")
        elif level in ("+", "#"):
            pattern.append("[^/]*" if level == "+" else ".*")
        elif set(level) & set("+#{}"):
            raise ConfigError(f"a level is a word, +, # or one {{name}}, not {level}")
        else:
            pattern.append(re.escape(level))
    for name in names:
        if name == "topic" or names.count(name) > 1 or len(name.encode()) > NAME_BYTES:
            raise ConfigError(f"{{{name}}} is taken, or longer than {NAME_BYTES} bytes")
    text = "/".join(pattern)
    if levels[-1] == "#" and levels[1:]:
        text = text.removesuffix("/.*") + "(?:/.*)?"  # `a/#` also matches `a`
    return re.compile(text), tuple(names)
