"""A device's mute covers the alarm of its own topic or client id, but not that of its gateway."""

import pytest

from cluster.conditions.mutes import Mute
from cluster.conditions.subjects import subject_of


@pytest.mark.parametrize("per", ["topic", "publisher()", "district"])
@pytest.mark.parametrize(("key", "is_own"), [("T7", True), ("trucks/T7/temp", True), ("T70", False), ("hub", False)])
def test_a_topic_or_client_id_stands_for_the_device_that_it_names(per, key, is_own):
    start, subject = {"truck": "T7", "key": key, "topic": key}, subject_of(f"exists x then when x > 8 per {per}")
    assert Mute("", "", {"truck": "T7"}, 1).covers(start, subject, "station") == (is_own and per != "district")
