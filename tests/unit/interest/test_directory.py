"""A client's copy of the source directory equals the truth after each complete listing."""

import random

import pytest

from cluster.interest import directory
from cluster.interest.cards import SourceCard, could_match, encode_details
from cluster.interest.directory import DirectoryCopy, SourceDirectory
from cluster.interest.merged import EVERYTHING
from cluster.language import parse
from cluster.wire.frames import ListSources, Refused
from tests.support.selection import seeds


def form(text):
    return parse(text).normal_form


def synchronised(copy, sources, permitted=EVERYTHING):
    while (changes := copy.receive(sources.answer(copy.request, permitted)[0])) is None:
        pass
    return changes


@pytest.mark.parametrize(
    ("filter", "expected"),
    [
        ("exists no2 and near(lat, lon, 40.42, -3.70, 1000)", True),
        ("near(lat, lon, 40.428, -3.69, 1000)", False),  # inside the circle's bounding box only
        ("no2 > 500", False),
        ("exists o3", False),
        ("missing o3 and station in (4, 28)", True),
        ("battery < 20", True),
        ("battery > 20", False),
        ("station == 5", False),  # a detail cannot replace a fixed attribute
    ],
)
def test_a_filter_is_tested_on_the_announcement_and_the_details(filter, expected):
    announced = form("station == 28 and lat == 40.42 and lon == -3.70 and no2 between 0 and 400 and battery >= 0")
    card = SourceCard("a", 0, announced, encode_details({"battery": 15, "station": 5}))
    assert could_match(card, form(filter)) is expected


@pytest.mark.parametrize("details", [b"\xc1", b"\x91\x01", b"\x81\xa1a\x90", b"\x81\xa1a\xcb\x7f\xf8" + bytes(6)])
def test_invalid_details_count_as_none(details):
    assert SourceCard("a", 0, EVERYTHING, details).details == {}


def test_a_user_sees_only_sources_from_which_it_may_receive_everything():
    sources, copy = SourceDirectory("p"), DirectoryCopy(EVERYTHING)
    for name, text in {"own": 'customer == "a"', "other": 'customer == "b"', "any": "customer is string"}.items():
        sources.put(name, name, 0, form(text), encode_details({"customer": "a"}))
    synchronised(copy, sources, form('customer == "a" and (missing condition or condition == "warm")'))
    assert list(copy.cards) == [("own", 0)]
    assert [(what, card.publisher) for what, card in synchronised(copy, sources, ())] == [("removed", "own")]


def test_an_expensive_filter_is_refused_and_never_sent():
    text = " and ".join(f"(a{n} == 1 or b{n} == 1)" for n in range(8))
    sources, copy = SourceDirectory("p"), DirectoryCopy(form(text))
    assert isinstance(sources.answer(ListSources(1, text), EVERYTHING)[0], Refused)
    sources.put(1, "all", 0, form(" and ".join(f"a{n} == 1" for n in range(8))))
    sources.put(2, "most", 0, form(" and ".join(f"a{n} == 1" for n in range(7))))
    assert [card.publisher for _, card in synchronised(copy, sources)] == ["all"]


@pytest.mark.parametrize("seed", seeds(3, 50))
def test_the_changes_add_up_to_the_truth_across_pages_lost_replies_and_restarts(seed, monkeypatch):
    monkeypatch.setattr(directory, "PAGE_US", 150)
    monkeypatch.setattr(directory, "REMOVALS_KEPT", 8)
    rng, sources, copy = random.Random(seed), SourceDirectory("first"), DirectoryCopy(form("x < 5"))
    forms, truth, followed, listings = [form(f"x == {x}") for x in range(10)], {}, {}, 0
    for step in range(600):
        for _ in range(rng.choice((0, 0, 0, 0, 1, 1, 3, 3, 60))):
            number = rng.randrange(30)
            if rng.random() < 0.5:
                truth[number] = rng.randrange(10)
                sources.put(number, "a", number, forms[truth[number]])
            else:
                truth.pop(number, None)
                sources.remove(number)
        if rng.random() < 0.01:
            sources = SourceDirectory(str(step))
            for number, x in truth.items():
                sources.put(number, "a", number, forms[x])
        reply, _ = sources.answer(copy.request, EVERYTHING)
        if rng.random() < 0.9 and (changes := copy.receive(reply)) is not None:
            listings += 1
            for what, card in changes:
                assert (followed.pop(card.number, None) is None) == (what == "added")
                if what != "removed":
                    followed[card.number] = card.fixed["x"]
            assert followed == {number: x for number, x in truth.items() if x < 5}
        assert len(sources._log) <= 2 * (30 + 8) + 1
    assert listings > 100


def test_one_and_true_are_not_the_same_fixed_value():
    announced = form("(x == 1 and y == 2 and z > 5) or (x == true and y == 2.0 and z < 0)")
    assert SourceCard("a", 0, announced).fixed == {"y": 2}
