"""The index agrees with the plain evaluator on filters with arithmetic, `lower`, `any` and `all`."""

import contextlib
import random

import pytest

from cluster.errors import FilterError
from cluster.index import DecodedBatch, Index, ReusableBuffer, computing, verifying
from cluster.index.kernel import layout
from cluster.language.evaluate import evaluate
from cluster.language.filter import read_filter
from cluster.language.limits import DEFAULT_LIMITS
from tests.support.cluster.index_check import check_index, hit_rows

SMALL = [0, 1, 2, 3, -1, 1.0, 2.0, 0.5, -0.0, 0.1]
LARGE = [2**53 - 1, 2**53, 2**53 + 1, 2.0**53, 2**64 - 1, -(2**63), 94_906_267, 1e308, 5e-324]
WORDS = ["on", "ON", "off", "É", "é", "1", "", "x" * 257]
OPERATORS = ["<", "<=", "==", "!=", ">=", ">"]
ORDINARY = ["a > 0", "s == 'on'", "missing b", "within(a, b, 'POLYGON((0 0, 3 0, 0 3, 0 0))')"]


def number(rng):
    return rng.choice(LARGE if rng.random() < 0.08 else SMALL)


def value(rng, depth):
    if not depth:
        return rng.choice(["`a`", "`b`", "`c`", str(number(rng))])
    inner = f"({value(rng, rng.randrange(depth))} {rng.choice('+-*/')} {value(rng, rng.randrange(depth))})"
    return rng.choice(["", "", "abs", "-"]) + inner


def predicate(rng):
    operator, each, word = rng.choice(OPERATORS), rng.choice(["any", "all"]), repr(rng.choice(WORDS))
    if rng.random() < 0.65:
        left = [value(rng, 1), value(rng, 2), "a", f"{each}(n)", f"{each}(n)", f"abs({each}(r.*.v) - a)"]
        tests = [f"{operator} {number(rng)}"] * 5 + [f"{operator} {value(rng, rng.randrange(2))}"] * 2
        tests += ["between 0 and 2", f"in (1, {number(rng)})", "not in (0, 2)", "is number", "== true", "in (1, 'on')"]
    else:
        left = ["lower(s)", "s", f"{each}(t)", f"lower({each}(t))"]
        tests = [f"{operator} {word}", f"== {word}", f"!= {word}", f"in ('on', {word})", "like 'o%'", f"{operator} `u`"]
    return f"{rng.choice(left)} {rng.choice(tests)}"


def condition(rng, depth):
    if depth:
        text = f" {rng.choice(['and', 'and', 'or'])} ".join(condition(rng, rng.randrange(depth)) for _ in range(2))
    else:
        text = rng.choice(ORDINARY) if rng.random() < 0.2 else predicate(rng)
    return rng.choice(["({})"] * 4 + ["not ({})"] * 2 + ["({}) is not true"]).format(text)


def random_filter(rng):
    while True:
        with contextlib.suppress(FilterError):  # for example, a contradiction
            return read_filter(condition(rng, rng.randrange(3)), DEFAULT_LIMITS)


def reading(rng):
    def some(pattern):
        return [pattern.format(place) for place in range(rng.randrange(4))]

    found = {name: number(rng) for name in ["a", "b", "c", *some("n.{}"), *some("r.{}.v")]}
    found |= {name: rng.choice(WORDS) for name in ["s", "u", *some("t.{}")]}
    found |= {name: rng.choice([None, True, False, "on", 1]) for name in found if rng.random() < 0.12}
    found |= {"payload.cut": 1} if rng.random() < 0.1 else {}
    return {name: one for name, one in found.items() if rng.random() < 0.92}


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(8))
def test_index_equals_the_evaluator_under_changes(seed, monkeypatch):
    if seed % 2:
        for name, small in {"MANY_PROGRAMS": 2, "PART_BYTES": 20_000, "UNDECIDED_BATCHES": 2}.items():
            monkeypatch.setattr(computing, name, small)
        monkeypatch.setattr(verifying, "ENCODED_BYTES", 2_000)
    rng, index, trees, buffer, hits = random.Random(seed), Index(), {}, ReusableBuffer(), 0
    for _ in range(6):
        for subscription in rng.sample([*range(100), 2**64 - 1], 50):
            if rng.random() < 0.8:
                read = random_filter(rng)
                trees[subscription] = read.tree
                index.add(subscription, read.normal_form, 0)
            else:
                assert index.remove(subscription) == (trees.pop(subscription, None) is not None)
        check_index(index)
        for size in (1, 1, 1, 2, 20):
            readings = [reading(rng) for _ in range(size)]
            wanted = [
                (place, 0, subscription)
                for place, one in enumerate(readings, 1)
                for subscription in sorted(trees)
                if evaluate(trees[subscription], one)
            ]
            assert hit_rows(index.match(DecodedBatch.of([{"a": float("nan")}, *readings]), buffer)) == wanted
            hits += len(wanted)
    for subscription in trees:
        index.remove(subscription)
    check_index(index)
    assert hits > 1000
    assert index._get(layout.H_ATTRIBUTES_LIVE) == 0
    assert not any(part for part in vars(index._computations).values() if isinstance(part, dict | list))
