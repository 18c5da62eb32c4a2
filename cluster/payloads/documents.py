"""Chooses the values of a decoded payload that become attributes, if the whole message is one publication.

If it has several readings, `temp` is the newest value, and `0.temp`, `1.temp` and so on are those of each reading.

`content` is the part of the payload at the payload rule's `root`, and the *envelope* is the rest. `Collector.trace`
records which names hold the same value.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any, Final

from cluster.language.geo import is_place
from cluster.payloads.decoded import DecodedReadings, UndecodableError, Value
from cluster.payloads.flattening import Collector, named_values
from cluster.payloads.mapping import child, envelope_position, envelope_times, value_at, values_at
from cluster.payloads.positions import ABSENT, COORDINATES, unread_position
from cluster.payloads.rules import TopicMeaning
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.payloads.sparkplug import is_sparkplug_topic
from cluster.payloads.unread import NO_ROOT, UNKNOWN_ALIASES

UNDECODED: Final = "malformed lines or records, or Sparkplug aliases that no birth message has declared"


def add_document(collector: Collector, document: Any, meaning: TopicMeaning, topic: str) -> tuple[Any, str, int]:
    """Add a decoded payload's values to `collector`, and queue its lists.

    Returns the document in plain types, a particular reason why it has no values or "", and the number of readings.
    """
    content, problem, count = document, "", 1
    for key in meaning.root:
        content = child(content, key)
    if type(content) is list and is_pack(content):
        with suppress(UndecodableError):
            content = resolve_pack(content)
    kind = type(content)
    if kind is dict:
        collector.add_members(content.items())
    elif kind is DecodedReadings:
        newest, count = _add_batch(collector, content), len(content.readings)
        document = document if meaning.root else newest
        if content.skipped and not count and is_sparkplug_topic(topic):
            problem = UNKNOWN_ALIASES
    elif kind is list:
        # A list of objects is a list of readings, unless its elements are name-value pairs.
        if content and type(content[-1]) is dict and not any(named_values(content[-1:])):
            count = len(content)
            if meaning.lists:
                collector.add_members(content[-1].items())  # the last reading is the newest
                if collector.trace is not None:
                    collector.trace.copied("", str(count - 1))  # the path "" is the top level
        collector.queue_list(content)
    elif content is not None:
        collector.add(meaning.value, content)
    if meaning.root and not collector.found and not collector.lists:
        problem = NO_ROOT
    add_envelope(collector, document, content, meaning)
    return document, problem, count


def _add_batch(collector: Collector, batch: DecodedReadings) -> dict[str, Any]:
    """Add the newest values of a batch and return them. Queue its readings, unless these values are all there is."""
    readings, newest = batch.readings, batch.newest()
    collector.skip("", UNDECODED, batch.skipped)
    for name, reason in batch.left_out:
        collector.skip(name, reason)
    collector.batch = readings
    if len(newest) > collector.capacity:  # the last names are dropped, which must not be the source and the time
        measured = {name for one in readings for name, _ in one.values}
        newest = {name: value for name, value in newest.items() if name not in measured} | newest
    collector.add_members(newest.items())
    listed = []
    if len(readings) > 1 or (readings and not readings[0].is_live):
        listed = [one.attributes() for one in readings[: max(collector.capacity, 0)]]
        collector.skip("", count=len(readings) - len(listed))
        collector.queue_list(listed)
    if collector.trace is not None:
        collector.trace.copied_batch(batch, newest, listed)
    return newest


def add_envelope(collector: Collector, document: Any, content: Any, meaning: TopicMeaning) -> None:
    """Add what a payload rule keeps of the values outside its `root`. `content` is the part at the root."""
    if not meaning.root or type(document) is not dict:
        return
    if meaning.keeps_paths:
        collector.add_members(member for member in document.items() if member[0] not in collector.found)
        if collector.trace is not None:
            collector.trace.copied("", ".".join(meaning.root))
        return
    copies = list(envelope_times(document))
    is_configured = meaning.mapping is not None and meaning.mapping.position is not None
    if pair := envelope_position(document, content):
        copies += zip(pair.paths, pair.paths, pair.values, strict=True)
        if not (problem := pair.problem()):
            copies += zip(COORDINATES, pair.paths, pair.values, strict=True)
        elif not is_configured:
            collector.skip(pair.paths[0], problem)
    is_named = any(type(one) is dict and "lat" in one and "lon" in one for one in (content, document))
    if not (is_configured or is_named) and (unread := unread_position(content)):
        collector.skip(*unread)
    for name, path, value in copies:
        if name not in collector.found:
            collector.add(name, value)
            if collector.trace is not None:
                collector.trace.copied(name, path)


def configured_position(
    collector: Collector, meaning: TopicMeaning, levels: Mapping[str, str], document: Any, reading: Any
) -> Iterator[tuple[str, str, Value]]:
    """Yield the coordinates of the first usable pair as (name, path, value), and report an unusable one.

    A registered location is only for a device that sends no position, or a tracker would jump there without a fix.
    """
    if meaning.mapping is None or (sources := meaning.mapping.position) is None:
        return
    found, content = collector.found, reduce(child, meaning.root, document) if reading is None else reading
    if type(content) is list and content:
        content = content[-1]  # the newest reading

    def lookup(path: str) -> Any:
        for value in values_at(path, levels, document, found, reading):
            if value is not None:
                return value
        # An object is no attribute, so `found` lacks a GeoJSON point below the root.
        value = None if content is document else value_at(content, path)
        return found.get(path, ABSENT) if value is None else value

    pairs = sources.pairs(lookup)
    pair = first = next(pairs, None)
    sends_none = sources.registered and (pair is None or pair.paths[0].startswith(sources.registered))
    if sends_none and meaning.root and (unread := unread_position(content)):
        collector.skip(*unread)
        return
    while pair and not sources.is_usable(pair):
        pair = None if sources.registered else next(pairs, None)
    if first and first is not pair and not (pair and ABSENT in first.values):
        collector.skip(first.paths[0], first.problem())
    is_out_of_range = first and not pair and first.has_numbers and not is_place(*first.values)
    for at, name in enumerate(COORDINATES):
        if pair and name in sources.names:
            yield name, pair.paths[at], pair.values[at]
            yield name, f"{pair.paths[at]}.coordinates.{1 - at}", pair.values[at]  # the trace needs a point's element
        elif first and name in sources.names and name in found:
            is_envelopes = meaning.root and all(type(one) is dict and name not in one for one in (content, document))
            # A payload's own 0, 0 and null stay, because plain filters may test them. Rules skip them.
            if is_envelopes or (is_out_of_range and first.paths[at] == name):
                del found[name]
                collector.skip(name, first.problem(), int(name != first.paths[0]))  # privacy rules need the name
