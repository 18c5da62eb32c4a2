"""Decides which results of conditions may leave the site.

A result is computed from readings, so it could reveal what the rules hold back: a mean includes the readings that
`never` withholds, and `per name` repeats a removed attribute as `key`. The edge therefore excludes `never` from the
input of the conditions whose results leave, and refuses conditions that would copy private values. A result
waits in the outbox with the definitions that computed it, so it is checked against the rules in force when it leaves.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from cluster.conditions.instances import generation_of
from cluster.config import Config
from cluster.errors import FilterError
from cluster.language.covering import covers
from cluster.language.expression import is_path
from cluster.language.filter import parse
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import ABSENT, GeoAtom, Kinds, OneOf
from cluster.language.printer import text_of
from cluster.language.tree import And, Not, Tree, all_of
from cluster.language.zones import join_zones, parts_in
from cluster.messages import Definition
from cluster.rules.needs import key_needs, value_needs
from cluster.rules.parsed import ParsedRule
from cluster.rules.parser import parse_rule
from cluster.uplink.privacy.copies import TOPIC, is_named_by_data
from cluster.uplink.privacy.names import Names, value_path
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading
from cluster.wire.results import PUBLISHER_PREFIX, reserved_names


class Hiding(NamedTuple):
    """What the privacy rules hide, as far as it is known without a reading."""

    never: Tree | None  # the filter `never` that is in force
    first_never: str | None
    """The filter `never` when the broker started, by which the conditions skip nested and skipped values."""
    is_removed: Callable[[str], bool]
    """The test for the paths that `without` or `set` hides, and for their copies."""
    coarsened: Names  # the names in the `coarsen` rules
    copies: Names
    """The copies of coarsened values."""
    values: Names
    """The copies of attributes such as `value`, which stand for different things in different readings."""
    hides_text: bool  # whether `without` is set
    hides_numbers: bool  # whether `without` or `coarsen` is set
    hides_publisher: bool  # whether `without` or `only` removes the publisher's client id
    hides_values: bool  # whether any rule removes or changes attributes


class Computed(NamedTuple):
    """The attribute names that matter in the results of a condition."""

    names: frozenset[str] = frozenset()
    """The attributes that the condition adds, which `only` keeps."""
    keys: frozenset[str] = frozenset()
    """Those among them that repeat the values of `per`."""
    used: frozenset[str] = frozenset()
    """The attributes of the readings that the condition and its sources read."""
    reported: frozenset[str] = frozenset()
    """Those among them whose exact values they repeat."""


NOT_COMPUTED = Computed()


def definitions_of(config: Config) -> dict[str, Definition]:
    """Return the configured conditions without their zones, because the outbox stores them with each result."""
    return {name: replace(config.definition(name), zones=b"") for name in config.conditions}


def with_private_input_excluded(config: Config, settings: PrivacySettings) -> Config:
    """Return the configuration in which the conditions of `results`, and their sources, skip what `never` withholds.

    The narrowed filter sees only the names at the top level, so `folding.private` makes the rule test the rest.
    A condition that would have no input left stays unchanged, and `refusal_of` reports it.
    """
    definitions = definitions_of(config)
    released = {source for name in settings.results for source in _sources(name, definitions)} & definitions.keys()
    if settings.never is not None:
        allowed = Not(parse(settings.never).tree)
        private = dict(config.folding.private)
        for one in sorted(one for one in released if not definitions[one].of):
            if not _excludes(definitions[one].filter, allowed):
                config = _narrowed(config, definitions[one], allowed)
            if _excludes(config.definition(one).filter, allowed):
                private[one] = settings.never
        config = replace(config, folding=replace(config.folding, private=private))
    definitions = definitions_of(config)
    for one in released:
        if definitions[one].of:
            # The test is always true. Its name changes with the sources, which restarts the condition and so discards
            # the state that it has computed from their earlier results.
            texts = [definitions[source].text for source in _sources(one, definitions) if source in definitions]
            config = _narrowed(config, definitions[one], parse(f"missing sources_{crc32(repr(texts).encode()):x}").tree)
    return config


def _narrowed(config: Config, definition: Definition, test: Tree) -> Config:
    name, given = definition.name, config.conditions[definition.name]
    text = replace(definition, filter=text_of(all_of((parse(definition.filter, WIDEST_LIMITS).tree, test)))).text
    text = join_zones(text, config.definition(name).zones, parts_in(given if isinstance(given, str) else given.filter))
    narrowed = text if isinstance(given, str) else replace(given, filter=text)
    candidate = replace(config, conditions=config.conditions | {name: narrowed})
    try:
        candidate.definition(name)
    except FilterError:
        return config
    return candidate


def with_definitions(reading: Reading, running: Mapping[str, Definition]) -> Reading:
    """Record in a result how it was computed, so that later rules can check it. Other readings stay unchanged.

    A result of an earlier generation than the `running` one gets no record, and never leaves.
    """
    if reading.publisher.startswith(PUBLISHER_PREFIX):
        name = reading.publisher.removeprefix(PUBLISHER_PREFIX)
        if name in running and generation_of(reading.instance) >= running[name].generation:
            reading.computed_by = tuple(running[source] for source in _sources(name, running) if source in running)
    return reading


def refusal_of(name: str, definitions: Mapping[str, Definition], hiding: Hiding) -> str:
    """Return why the results of a condition must stay on the site, or "" if they may leave."""
    sources = list(_sources(name, definitions))
    if missing := [source for source in sources if source not in definitions]:
        return f"{missing[0]!r} was not in `conditions` when the edge started"
    # Other results contain their reading, which `Privacy` checks. A report contains only its keys and numbers.
    is_report = any(query_of(definitions[source]).show for source in sources)
    for source in sources:
        definition, rule = definitions[source], query_of(definitions[source])
        reason = (
            _input_refusal(definition, hiding, is_report=is_report)
            or _key_refusal(rule, hiding, is_report=is_report)
            or _attribute_refusal(definition, rule, hiding, is_report=is_report, is_alone=len(sources) == 1)
        )
        if reason:
            return f"{source!r} {reason}"
    return ""


def _input_refusal(definition: Definition, hiding: Hiding, *, is_report: bool) -> str:
    """Return a reason if a condition may consume readings that `never` withholds, or else ""."""
    # Only a condition that consumes readings needs to exclude `never`. One that consumes results is covered by the
    # check of its sources.
    if hiding.never is not None and not definition.of:
        allowed, first = Not(hiding.never), hiding.first_never
        # The conditions skip nested and skipped values by the `never` that the broker started with. A report cannot
        # be checked afterwards, so that filter must cover the present one too.
        is_unchecked = is_report and not (first and _excludes(text_of(Not(parse(first).tree)), allowed))
        if is_unchecked or not _excludes(definition.filter, allowed):
            return "reads what `never` withholds; a restart excludes that, unless nothing else is left"
    return ""


def _key_refusal(rule: ParsedRule, hiding: Hiding, *, is_report: bool) -> str:
    """Return a reason if a rule's `per` may reveal a hidden publisher or topic, or else ""."""
    is_per_publisher = rule.per is not None and rule.per.needs_publisher
    if is_per_publisher and hiding.hides_publisher:
        return "reports the publisher in `per`, which `without` or `only` hides"
    if is_report and hiding.hides_text and (is_per_publisher or TOPIC in key_needs(rule)):
        return (
            "reports whole topics or client ids, which may contain what `without` hides; "
            "use `per` with an attribute, such as a topic level that a payload rule captures"
        )
    return ""


def _attribute_refusal(
    definition: Definition, rule: ParsedRule, hiding: Hiding, *, is_report: bool, is_alone: bool
) -> str:
    """Return why a rule's results must stay private, or "": it uses a hidden attribute, or reports a rounded one.

    Args:
        is_alone: Whether the results that leave come from this condition alone, and not from a chain.
    """
    keys, reported = key_needs(rule), _reported(rule, hiding.coarsened)
    has_topic = TOPIC in keys and is_alone  # so each report has the topic that names its `value`
    for attribute in (*keys, *value_needs(rule)):
        if is_path(attribute) and hiding.hides_values:
            return f"uses any() or all() on {attribute}, of which an element may be a private value or its copy"
        # A name such as `value` stands for something else in each topic. The rules are applied to all paths that
        # the condition's filter admits. If those are unknown, any hidden value may be among them.
        is_generic = is_report and (is_named_by_data(attribute) or attribute in hiding.values)
        needs_paths = is_generic and not (has_topic and attribute == "value")
        paths = _paths(attribute, definition) if needs_paths else [attribute]
        if paths is None and (hiding.hides_text or (hiding.hides_numbers and attribute in reported)):
            return (
                f"uses {attribute}, which may stand for a private value; "
                "use the value's own name, or add `topic in (...)` or `missing topic` to the filter"
            )
        if any(map(hiding.is_removed, paths or ())):
            return f"uses {attribute}, which `without` or `set` hides"
        # A coarsened attribute may be tested, but its exact value must not be repeated in the result.
        if attribute in reported and any(one in hiding.coarsened or one in hiding.copies for one in paths or ()):
            return f"reports {attribute} in `per` or `show` more precisely than `coarsen` allows"
    return ""


def _reported(rule: ParsedRule, coarsened: Names) -> set[str]:
    """Return the attributes whose values a rule repeats in `per` or `show` under names that are not coarsened."""
    shown = tuple(one for one in rule.show or () if one.name not in coarsened)
    return {*key_needs(rule), *value_needs(ParsedRule(rule="show", show=shown))}


def _paths(attribute: str, definition: Definition) -> list[str] | None:
    """Return the paths that an attribute such as `value` has in the input of a condition, or None if unknown."""
    paths = [attribute]
    for atoms in parse(definition.filter, WIDEST_LIMITS).normal_form:
        tests = [one for one in atoms if not isinstance(one, GeoAtom) and one.attribute == TOPIC]
        topics = [topic for one in tests if isinstance(one, OneOf) and not one.negated for topic in one.values]
        if attribute.endswith(".value") or not (topics or Kinds(TOPIC, ABSENT) in tests):
            return None
        paths += (value_path(topic) for topic in topics if type(topic) is str)
    return paths


def computed_of(definitions: tuple[Definition, ...], coarsened: Names) -> Computed:
    """Describe the results of the first definition, which consumes the others."""
    own, rules = definitions[0], [query_of(one) for one in definitions]
    reserved = reserved_names(own.name)
    return Computed(
        names=reserved | {one.name for one in rules[0].show or ()},
        keys=frozenset(name for name in reserved if name.startswith("key")),
        used=frozenset(name for one in rules for name in (*key_needs(one), *value_needs(one))),
        reported=frozenset(name for one in rules for name in _reported(one, coarsened)),
    )


def query_of(definition: Definition) -> ParsedRule:
    return parse_rule(definition.rule, WIDEST_LIMITS)


def _sources(name: str, definitions: Mapping[str, Definition]) -> Iterator[str]:
    """Yield a condition's name, and the names of all conditions whose results it consumes, directly or not."""
    names = [name]
    for one in names:
        yield one
        names += [source for source in (definitions[one].of if one in definitions else ()) if source not in names]


def _excludes(filter: str, allowed: Tree) -> bool:
    """Return whether `allowed` is true for every reading that matches a filter."""
    try:
        given = parse(filter, WIDEST_LIMITS)
        if text_of(allowed) in map(text_of, given.tree.operands if isinstance(given.tree, And) else (given.tree,)):
            return True
        return covers(parse(text_of(allowed), WIDEST_LIMITS).normal_form, given.normal_form)
    except FilterError:  # `never` holds for every reading
        return False
