"""Filter language properties: all syntaxes agree, normal forms match the oracle, and corrupt input is rejected."""

import json
import random

import pytest

from cluster.errors import CodecError, FilterError
from cluster.language import tree as nodes
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.filter import Filter, parse
from cluster.language.holds import normal_matches
from cluster.language.json_form import json_of, tree_of_json
from cluster.language.normal import Interval, Kinds, OneOf, StringInterval
from cluster.language.printer import text_of
from cluster.language.text import tree_of_text
from tests.support.rules.filters import filters, near_values, random_attributes, random_predicate, random_value
from tests.support.selection import seeds


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_text_and_json_give_the_tree_back(seed: int) -> None:
    for each in filters(seed, 500, 4):
        again = parse(each.text)
        assert repr(again.tree) == repr(each.tree), each.text
        assert again == each
        assert hash(again) == hash(each)
        assert again.text == each.text
        assert repr(again.normal_form) == repr(each.normal_form)
        json_text = json.dumps(each.to_json())
        assert repr(Filter.from_json(json.loads(json_text)).tree) == repr(each.tree), each.text


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(6))
def test_the_normal_form_equals_the_oracle(seed: int) -> None:
    rng = random.Random(seed)
    matched = 0
    for each in filters(100 + seed, 300, 1 + seed % 4):
        for index in range(24):
            attributes = random_attributes(rng) if index % 2 else near_values(each.normal_form, rng)
            expected = each.matches(attributes)
            matched += expected
            assert normal_matches(each.normal_form, attributes) is expected, (each.text, attributes)
    assert matched > 1000


@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(1, 2))
def test_what_is_refused_as_never_true_never_is(seed: int) -> None:
    rng = random.Random(seed)
    refused = 0
    for _ in range(3000):
        names = rng.choice((["a"], ["a", "b"]))
        tree = nodes.all_of([random_predicate(rng) for _ in range(rng.randint(2, 4))])
        try:
            Filter.from_tree(tree)
        except FilterError:
            refused += 1
            for _ in range(20):
                attributes = random_attributes(rng)
                attributes[rng.choice(names)] = random_value(rng)
                assert Filter(tree, ()).evaluate(attributes) is not True, (text_of(tree), attributes)
    assert refused > 300


@pytest.mark.full
def test_the_normal_form_keeps_its_promises() -> None:
    for each in filters(7, 1500, 3):
        assert 1 <= len(each.normal_form) <= 1024
        assert len({repr(conjunction) for conjunction in each.normal_form}) == len(each.normal_form)
        for conjunction in each.normal_form:
            check_conjunction(each, conjunction)


def check_conjunction(each: Filter, conjunction: tuple[object, ...]) -> None:
    order = [getattr(atom, "attribute", None) or atom.latitude for atom in conjunction]  # type: ignore[attr-defined]
    assert order == sorted(order), each.text
    single = [
        (type(atom), atom.attribute)
        for atom in conjunction
        if isinstance(atom, Interval | StringInterval | Kinds) or (isinstance(atom, OneOf) and not atom.negated)
    ]
    assert len(single) == len(set(single)), each.text
    for atom in conjunction:
        if isinstance(atom, Interval | StringInterval):
            assert atom.low is not None or atom.high is not None
            if atom.low is not None and atom.high is not None:
                assert atom.low < atom.high, each.text  # type: ignore[operator]
        if isinstance(atom, OneOf):
            kinds = [(isinstance(value, bool), isinstance(value, str), value) for value in atom.values]
            assert kinds
            assert len(set(kinds)) == len(kinds), each.text


def test_the_normal_form_survives_encoding_and_damage_is_refused() -> None:
    rng = random.Random(5)
    for each in filters(11, 400, 3):
        data = encode_normal(each.normal_form)
        assert repr(decode_normal(data)) == repr(each.normal_form)
        for _ in range(10):
            damaged = bytearray(data)
            for _ in range(rng.randint(1, 3)):
                damaged[rng.randrange(len(damaged))] = rng.randrange(256)
            try:
                again = decode_normal(bytes(damaged[: rng.randint(1, len(damaged))]))
            except CodecError:
                continue
            normal_matches(again, random_attributes(rng))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(2))
def test_damaged_text_is_refused_by_filter_error_only(seed: int) -> None:
    rng = random.Random(seed)
    bits = [
        "(",
        ")",
        "not",
        "and",
        "is",
        "true",
        "null",
        "'",
        '"',
        "`",
        "\\",
        "\ud800",
        "é",
        "1e999",
        "9" * 30,
        " ",
        ",",
    ]
    for each in filters(20 + seed, 300, 3):
        for _ in range(15):
            text = list(each.text)
            for _ in range(rng.randint(1, 4)):
                at = rng.randrange(len(text) + 1)
                text[at : at + rng.randint(0, 3)] = rng.choice((*bits, ""))
            damaged = "".join(text)
            try:
                again = parse(damaged)
            except FilterError as error:
                assert error.position is None or 0 <= error.position <= len(damaged)  # noqa: PT017
                continue
            assert repr(tree_of_text(again.text)) == repr(again.tree)


@pytest.mark.parametrize("seed", range(2))
def test_damaged_json_is_refused_by_filter_error_only(seed: int) -> None:
    rng = random.Random(seed)
    values = [None, [], {}, "x", 1, 1.5, True, float("nan"), float("inf"), 2**64, "\ud800", [[]], {"op": "and"}]

    def damage(found: object) -> None:
        holder = found
        while isinstance(holder, dict | list) and holder:
            key = rng.choice(list(holder)) if isinstance(holder, dict) else rng.randrange(len(holder))
            inner = holder[key]  # type: ignore[call-overload]
            if not isinstance(inner, dict | list) or rng.random() < 0.3:
                holder[key] = rng.choice(values)  # type: ignore[call-overload]
                return
            holder = inner

    for each in filters(30 + seed, 300, 3):
        for _ in range(10):
            found = json_of(each.tree)
            damage(found)
            try:
                again = tree_of_json(found)
            except FilterError:
                continue
            assert repr(tree_of_json(json_of(again))) == repr(again)
