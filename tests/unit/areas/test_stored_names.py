"""A configured condition keeps the names of its stored zones, however they were chosen."""

import pytest

from cluster.areas.files import with_area_files
from cluster.areas.stored_names import with_stored_names
from cluster.language.zones import split_zones, zones_of
from tests.support.rules.zone_files import collection, feature

DEPOTS = [{"name": "N", "contact_name": "A"}, {"name": "S", "contact_name": "B"}, {"name": "S", "contact_name": "C"}]
BOROUGH = [{"BoroName": "X"}, {"BoroName": "X"}]


@pytest.fixture
def load(tmp_path):
    """Return the packed zones of a configured condition, given its features' properties and its stored zones."""

    def load(properties, choice="", stored=b""):
        (tmp_path / "f").write_text(collection(*(feature(one, east=2 * at) for at, one in enumerate(properties))))
        text = with_area_files(f"true then when in_zone(lat, lon, @f{choice}) per van", tmp_path, adds_parts=True)
        return split_zones(with_stored_names(text, stored))[1]

    return load


@pytest.mark.parametrize(
    ("properties", "choice", "added", "names"),
    [
        (DEPOTS, "#contact_name", {"name": "N", "contact_name": "A"}, ["A", "B", "C"]),
        ([one | {"OBJECTID": at} for at, one in enumerate(BOROUGH)], "#OBJECTID", {"OBJECTID": 7}, ["0", "1", "7"]),
        (BOROUGH, "#.", {"BoroName": "Y"}, ["1", "2", "3"]),
        ([{"name": "N"}, {}], "#name", {"name": "S"}, ["N", "S", "feature 2"]),
    ],
)
def test_the_choice_of_an_earlier_release_stays(load, properties, choice, added, names):
    stored = load(properties, choice)  # releases up to 0.26 made this choice by themselves
    assert load(properties) != stored
    assert load(properties, stored=stored) == stored
    assert [*zones_of(load([*properties, added], stored=stored)).names] == names


@pytest.mark.parametrize(
    ("before", "after", "choice", "names"),
    [
        ([{"name": "N", "label": "N"}], [{"name": "M", "label": "N"}], "", ["M"]),
        ([{}, {}], [{"name": "N"}, {"name": "S"}], "", ["N", "S"]),
        (DEPOTS, DEPOTS, "#contact_name", ["A", "B", "C"]),
    ],
)
def test_the_user_can_rename_zones(load, before, after, choice, names):
    assert [*zones_of(load(after, choice, stored=load(before))).names] == names


def test_a_choice_or_another_file_ends_the_stored_naming(load):
    stored = load(DEPOTS, "#contact_name")
    assert load(DEPOTS, "#name", stored) == load(DEPOTS)
    other = [{"name": "E", "contact_name": "Z"}]
    assert load(other, stored=stored) == load(other)
