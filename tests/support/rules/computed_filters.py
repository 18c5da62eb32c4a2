"""Seeded filters with expressions, each with a DuckDB query that is written without the project's parser."""

import random

from cluster.errors import FilterError
from cluster.index import DecodedBatch, Index
from cluster.language import encode_normal, parse
from cluster.messages import ReadPast
from cluster.output.disk import LocalDisk
from cluster.output.past import PastReader
from cluster.wire import columns

NUMBERS = (0, 1, 2, 3, -2, 7, 0.5, -0.0, 2.0, 0.1, 1e308)
EXTREMES = (2**53, 2**53 + 1, 2.0**53, 2**63 - 1, -(2**63), 2**64 - 1, 2.0**64, 2.0**63, 10**9, 1798279200123456789)
TEXTS = ("on", "ON", "On", "off", "", "Él", "él")
SIGNS = ("==", "!=", "<", "<=", ">", ">=")
LISTS = {"cells": r"cells\.\d+", "rx.*.rssi": r"rx\.\d+\.rssi"}
MACROS = """
create macro finite(x) as case when isfinite(x) then x end;
create macro number(floats, integers, name) as coalesce(floats[name], integers[name]::double);
"""
_NAMES = "unnest(map_keys(numbers) || map_keys(integers) || map_keys(strings) || map_keys(flags) || nulls) e(element)"


def readings(seed, count, numbers=NUMBERS):
    rng = random.Random(seed)

    def value(usual):
        return rng.choice(usual if rng.random() < 0.8 else (*TEXTS, 1, True, False, None))

    def reading():
        found = {name: value(TEXTS if name == "s" else numbers) for name in "abcs" if rng.random() < 0.9}
        for name in ("cells.{}", "rx.{}.rssi"):
            usual = rng.choice((numbers, numbers, TEXTS))
            found |= {name.format(at): value(usual) for at in rng.sample(range(12), rng.randrange(4))}
        return found | {name: 1 for name in ("payload.cut", "cells.x", "cells.0.1", "\0=a - b") if rng.random() < 0.1}

    whole = (*[{}] * 6, *({"payload.whole_lists": one} for one in ("cells", "x,rx", 1)))
    return [reading() | whole[n % len(whole)] | {"n": n} for n in range(count)]


def filters(seed, count):
    """Return pairs of a filter and its SQL. The SQL computes with doubles, so it is exact only without EXTREMES."""
    rng, found = random.Random(seed), []
    while len(found) < count:
        text, sql = _filter(rng, 2)
        try:
            found.append((parse(text), sql))
        except FilterError as error:
            if "never be true" not in error.reason:
                raise
    return found


def _attribute(rng, names="abc"):
    name = rng.choice(names)
    return f"`{name}`", f"'{name}'"


def _number(rng, attribute, depth):
    if not depth:
        return attribute[0], f"number(numbers, integers, {attribute[1]})"
    left, sign, constant = _number(rng, attribute, depth - 1), rng.choice("+-*/|"), rng.choice(NUMBERS)
    if sign == "|":
        return f"abs({left[0]})", f"abs({left[1]})"
    right = _number(rng, _attribute(rng), rng.randrange(depth)) if rng.random() < 0.7 else (constant, f"'{constant}'")
    left, right = rng.sample((left, right), 2)
    return f"({left[0]} {sign} {right[0]})", f"finite({left[1]}::double {sign} {right[1]}::double)"


def _comparison(rng, element=None):
    sign, (text, key) = rng.choice(SIGNS), element or _attribute(rng)
    number, sql = _number(rng, (text, key), rng.randrange(3))
    match rng.randrange(7):
        case 0:
            other, to = _attribute(rng, "abcs")
            tests = [f"number(numbers, integers, {key}) {sign} number(numbers, integers, {to})"]
            tests += [f"{one}[{key}] {sign} {one}[{to}]" for one in ("strings", "flags")[: 1 + (sign in SIGNS[:2])]]
            return f"{text} {sign} {other}", f"coalesce({', '.join(tests)})"
        case 1:
            other, other_sql = _number(rng, _attribute(rng), 1)
            return f"{number} {sign} {other}", f"{sql} {sign} {other_sql}"
        case 2:
            text, key = element or _attribute(rng, "s")
            test = rng.choice((f"{sign} 'on'", "in ('él', 'off')", "like 'o%'", "not like '_n'"))
            return f"lower({text}) {test}", f"lower(strings[{key}]) {test}"
        case 3:
            return f"{text} is null", f"list_contains(nulls, {key})"
    test = rng.choice((f"{sign} 2", f"{sign} 0.5", "between 0 and 3", "in (0, 1, 2.0)", "not in (0, 7)"))
    return f"{number} {test}", f"{sql} {test}"


def _filter(rng, depth):
    if depth and rng.random() < 0.6:
        shape = rng.choice(("({}) and ({})", "({}) or ({})", "not ({})", "({}) is not true"))
        return tuple(shape.format(*both) for both in zip(_filter(rng, depth - 1), _filter(rng, depth - 1), strict=True))
    if rng.random() < 0.55:
        return _comparison(rng)
    (word, aggregate), path = rng.choice((("any", "max"), ("all", "min"))), rng.choice(list(LISTS))
    text, sql = _comparison(rng, (f"{word}({path})", "element"))
    # With false < unknown < true, OR is the maximum and AND the minimum.
    is_marker = "element in ('payload.cut', 'payload.whole_lists')"
    rank = f"if({is_marker}, 2, coalesce(1 + 2 * ({sql})::int, 2))"
    is_whole = f"list_contains(string_split(strings['payload.whole_lists'], ','), '{path.partition('.')[0]}')"
    among = f"regexp_full_match(element, '{LISTS[path]}') or ({is_marker} and {is_whole} is not true)"
    return text, f"(select [false, null, true][{aggregate}({rank})] from {_NAMES} where {among})"


def indexed(chosen, drawn):
    """Return for each filter the positions of the readings that the index matches."""
    index, found = Index(), [[] for _ in chosen]
    for number, one in enumerate(chosen):
        index.add(number, one.normal_form, number)
    hits = index.match(DecodedBatch.of(drawn))
    for position, number in zip(hits.publication.tolist(), hits.subscription.tolist(), strict=True):
        found[number].append(position)
    return found


def replayed(filter, folder, count):
    """Return the sequence numbers that a replay finds among the first rows of slot 0."""
    reader, found = PastReader(LocalDisk(folder)), []
    request = ReadPast(1, encode_normal(filter.normal_form), 0, 1 << 56, {}, {0: count}, 0, 1 << 20)
    while request.offsets != request.end:
        read = reader.read(request)
        assert not read.error
        found += [one for batch in read.batches for one in columns.unpack(columns.UINT64, batch[2])]
        request = request._replace(offsets=read.offsets)
    return found
