"""Chooses the values of a decoded payload that become attributes, if the whole message is one publication.

If it has several readings, `temp` is the newest value, and `0.temp`, `1.temp` and so on are those of each reading.
MIXED then names the values in which they differ (`language/mixed.py`).

`content` is the part of the payload at the payload rule's `root`, and the *envelope* is the rest. `Collector.trace`
records which names hold the same value.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from typing import Any, Final

from cluster.language.cut_lists import is_in_list
from cluster.language.geo import is_place
from cluster.language.mixed import MIXED, MIXED_CHARACTERS, UNLISTED, is_mixed, mixed_text
from cluster.payloads.decoded import DecodedReadings, UndecodableError, Value
from cluster.payloads.devices import DeviceTable
from cluster.payloads.flattening import Collector, named_values
from cluster.payloads.mapping import envelope_position, envelope_times
from cluster.payloads.paths import MessageValues, child, value_at
from cluster.payloads.positions import ABSENT, COORDINATES, REMEMBERED, unread_position
from cluster.payloads.remembered import is_remembered
from cluster.payloads.rules import TopicMeaning
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.payloads.sparkplug import is_sparkplug_topic
from cluster.payloads.splitting import beside_root, differing_beside, differing_names
from cluster.payloads.unread import NO_ROOT, UNKNOWN_ALIASES

UNDECODED: Final = "malformed lines or records, or Sparkplug aliases that no birth message has declared"


def add_document(collector: Collector, document: Any, meaning: TopicMeaning, topic: str) -> tuple[Any, str, list[str]]:
    """Add a decoded payload's values to `collector`, and queue its lists.

    Returns the document in plain types, a particular reason why it has no values or "", and the entries of MIXED.
    """
    content, problem = document, ""
    for key in meaning.root:
        content = child(content, key)
    if type(content) is list and is_pack(content):
        with suppress(UndecodableError):
            content = resolve_pack(content)
    kind = type(content)
    if kind is dict:
        collector.add_members(content.items())
    elif kind is DecodedReadings:
        newest = _add_batch(collector, content)
        document = document if meaning.root else newest
        if content.skipped and not content.readings and is_sparkplug_topic(topic):
            problem = UNKNOWN_ALIASES
    elif kind is list:
        # A list of objects is a list of readings, unless its elements are name-value pairs.
        if meaning.lists and content and type(content[-1]) is dict and not any(named_values(content[-1:])):
            collector.add_members(content[-1].items())  # the last reading is the newest
            if collector.trace is not None:
                collector.trace.copied("", str(len(content) - 1))  # the path "" is the top level
        collector.queue_list(content)
    elif content is not None:
        collector.add(meaning.value, content)
    if meaning.root and not collector.found and not collector.lists:
        problem = NO_ROOT
    add_envelope(collector, document, content, meaning)
    differing = [] if kind is dict else differing_names(content, meaning.root, meaning.value)
    if meaning.root and (others := beside_root(document, meaning.root)):
        differing += differing_beside(content, others, collector.found)
    return document, problem, differing


def add_mixed(collector: Collector, differing: list[str], meaning: TopicMeaning, devices: DeviceTable | None) -> None:
    """Mark a whole message with the names in which its readings differ, and those that are derived from them."""
    own = mixed_text(differing)
    below_root = ".".join((*meaning.root, ""))
    derived = [
        name
        for name, paths in (meaning.mapping.sources.items() if meaning.mapping else ())
        if any(is_mixed(path.removeprefix(below_root), own) or is_in_list(path) for path in (name, *paths))
        and meaning.attributes.keys().isdisjoint(paths[:1])
    ]
    if devices is not None:
        keys = devices.key, *([devices.second.key] if devices.second else ())
        if any(key not in meaning.attributes and (key in derived or is_mixed(key, own)) for key in keys):
            derived += devices.row(meaning.attributes, collector.found)
    # By position, a derived name has the payload's own value, which a permission must not take for the derived one.
    is_unlisted = any(f"0.{name}" in collector.found or is_mixed(name, own) for name in derived)
    names = [name for name in (*differing, *derived, *[UNLISTED] * is_unlisted) if name not in meaning.attributes]
    if len(text := mixed_text(dict.fromkeys(names))) > MIXED_CHARACTERS:
        # Only those of the newest reading are attributes.
        present = dict.fromkeys(name.partition(".")[0] for name in collector.found if is_mixed(name, text))
        text = mixed_text([UNLISTED, *present])
    if not collector.is_valid(text):
        collector.skip("", count=len(collector.found))
        collector.found = {}
    elif names:
        collector.put_first({MIXED: text})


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
        problem = REMEMBERED if is_remembered(document, pair.paths[0], pair.values) else pair.problem()
        if not problem:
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
    collector: Collector, meaning: TopicMeaning, values: MessageValues
) -> Iterator[tuple[str, str, Value]]:
    """Yield the coordinates of the first usable pair as (name, path, value), and report an unusable one.

    A registered location is only for a device that sends no position, or a tracker would jump there without a fix.
    """
    if meaning.mapping is None or (sources := meaning.mapping.position) is None:
        return
    found, document = collector.found, values.document
    content = reduce(child, meaning.root, document) if values.own is None else values.own
    if type(content) is list and content:
        content = content[-1]  # the newest reading
    if content is not document:
        meaning.mapping.paths.add_present(values.present, content)

    def lookup(path: str) -> Any:
        for value in values.at(path):
            if value is not None:
                return value
        # An object is no attribute, so `found` lacks a GeoJSON point below the root.
        value = None if content is document else value_at(content, path)
        return found.get(path, ABSENT) if value is None else value

    pairs = sources.pairs(values.present, lookup)
    pair = first = next(pairs, None)
    if pair and sources.is_stale(document, pair.paths[0], pair.values):  # the device has sent positions before
        collector.skip(*(unread_position(content) or (pair.paths[0], REMEMBERED)))
        return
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
