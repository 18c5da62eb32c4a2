"""Decides which results of conditions may leave the site.

A result is computed from readings, so it could reveal what the rules hold back: a mean includes the readings that
`never` withholds, and `per name` repeats a removed attribute as `key`. The edge therefore excludes `never` from the
input of the conditions whose results leave, and refuses conditions that would copy private values. A result
waits in the outbox with the definitions that computed it, so it is checked against the rules in force when it leaves.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from zlib import crc32

from msgspec.structs import replace

from cluster.conditions.runner import generation_of
from cluster.config import Config
from cluster.errors import FilterError
from cluster.folding.needs import key_needs, value_needs
from cluster.folding.query import Query
from cluster.folding.query_parser import parse_query
from cluster.language.covering import covers
from cluster.language.filter import parse
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.printer import text_of
from cluster.language.tree import And, Not, Tree, all_of
from cluster.messages import Definition
from cluster.uplink.privacy.names import Names
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading
from cluster.wire.results import PUBLISHER_PREFIX


def definitions_of(config: Config) -> dict[str, Definition]:
    return {name: config.definition(name) for name in config.conditions}


def with_private_input_excluded(config: Config, settings: PrivacySettings) -> Config:
    """Return the configuration in which the conditions of `results`, and their sources, skip what `never` withholds.

    A condition that would have no input left stays unchanged, and `refusal_of` reports it.
    """
    definitions = definitions_of(config)
    released = {source for name in settings.results for source in _sources(name, definitions)} & definitions.keys()
    if settings.never is not None:
        allowed = Not(parse(settings.never).tree)
        for one in released:
            if not definitions[one].of and not _excludes(definitions[one], allowed):
                config = _narrowed(config, definitions[one], allowed)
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


def refusal_of(
    name: str,
    definitions: Mapping[str, Definition],
    never: Tree | None,
    removed: Names,
    coarsened: Names,
) -> str:
    """Return why the results of a condition must stay on the site, or "" if they may leave."""
    for source in _sources(name, definitions):
        if source not in definitions:
            return f"{source!r} was not in `conditions` when the edge started"
        definition = definitions[source]
        if never is not None and not definition.of and not _excludes(definition, Not(never)):
            return f"{source!r} reads what `never` withholds; a restart excludes that, unless nothing else is left"
        query = query_of(definition)
        for attribute in (*key_needs(query), *value_needs(query)):
            if attribute in removed:
                return f"{source!r} uses {attribute}, which `without` or `set` hides"
        shown = tuple(one for one in query.show or () if one.name not in coarsened)
        for attribute in (*key_needs(query), *value_needs(Query(rule="show", show=shown))):
            if attribute in coarsened:
                return f"{source!r} reports {attribute} in `per` or `show` more precisely than `coarsen` allows"
    return ""


def query_of(definition: Definition) -> Query:
    return parse_query(definition.rule, WIDEST_LIMITS)


def _sources(name: str, definitions: Mapping[str, Definition]) -> Iterator[str]:
    """Yield a condition's name, and the names of all conditions whose results it consumes, directly or not."""
    names = [name]
    for one in names:
        yield one
        names += [source for source in (definitions[one].of if one in definitions else ()) if source not in names]


def _excludes(definition: Definition, allowed: Tree) -> bool:
    """Return whether `allowed` is true for the condition's whole input."""
    given = parse(definition.filter, WIDEST_LIMITS)
    if text_of(allowed) in map(text_of, given.tree.operands if isinstance(given.tree, And) else (given.tree,)):
        return True
    try:
        return covers(parse(text_of(allowed), WIDEST_LIMITS).normal_form, given.normal_form)
    except FilterError:  # `never` holds for every reading
        return False
