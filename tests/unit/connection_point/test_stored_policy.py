"""The text in which a subscription's policy is stored."""

import pytest

from cluster.connection_point.stored_policy import NAME_LENGTH, parse_policy, part_policy, requested_policy
from cluster.errors import PolicyError
from cluster.language.limits import DEFAULT_LIMITS
from cluster.users.permission import EVERYTHING_ALLOWED
from cluster.wire.frames import Subscribe


def requested(text, *, wakes=True):
    return requested_policy(Subscribe(1, 0, "a > 1", text, wakes=wakes), EVERYTHING_ALLOWED, DEFAULT_LIMITS)[1]


@pytest.mark.parametrize("text", ["block", "latest_per_key(a)", "block partition 3/12 per truck"])
def test_a_suffix_stores_that_a_subscription_wakes_no_sources(text):
    waking, passive = requested(text), requested(text, wakes=False)
    assert (waking.text, waking.wakes) == (text, True)
    assert (passive.text, passive.wakes, passive.shown(blocks_all=False)) == (f"{text} wakes=false", False, text)


def test_the_name_of_a_shared_group_is_no_option():
    policy = requested("shared(g wakes=false)")
    assert (policy.wakes, policy.blocks, policy.group.name) == (True, False, "g wakes=false")


def test_a_part_stores_its_buckets():
    assert parse_policy("block buckets ff00") == part_policy(0xFF00)
    assert part_policy(0xFF00).text == "block buckets ff00"


@pytest.mark.parametrize("text", ["block buckets ff", "block buckets x", "block wakes=false"])
def test_a_client_cannot_request_a_stored_form(text):
    with pytest.raises(PolicyError):
        requested(text)


def test_a_key_is_refused_if_the_name_is_too_long_to_be_stored():
    name = "w" * NAME_LENGTH
    assert requested(f"shared({name}w)").group.name == ""
    for asked in (f"{name} per topic", f"$share/{name} per topic/air/#", f"$share/work per topic/{name}"):
        with pytest.raises(PolicyError, match="at most 1024 characters"):
            requested(f"shared({asked})")
