"""The failure policy against scripted destinations."""

import pytest

from cluster.failure_policy import (
    BREAKS_MAX,
    DOUBT_S,
    REFUSALS_MAX,
    STALLED_S,
    UNCLEAR_MAX,
    Evidence,
    FailurePolicy,
)


def deliver(count, respond):
    """Return the items that arrived, the dead letters and the number of attempts. `respond` returns a failure."""
    policy, queue = FailurePolicy(256, (1, 300), lambda: 1.0), list(range(count))
    arrived, dead, attempts = [], [], 0
    while queue:
        batch, attempts = queue[: policy.limit], attempts + 1
        if (failure := respond(batch)) is None:
            policy.accepted(len(batch))
            arrived += batch
            del queue[: len(batch)]
        elif policy.failed(failure, len(batch), attempts).is_dead_letter:
            dead.append(queue.pop(0))
    return arrived, dead, attempts


@pytest.mark.parametrize("failure", ["refused", "broken"])
@pytest.mark.parametrize("guilty", [[0], [999], [300, 301, 555]])
def test_only_the_guilty_items_become_dead_letters(failure, guilty):
    arrived, dead, attempts = deliver(1000, lambda batch: failure if set(batch) & set(guilty) else None)
    assert (arrived, dead) == ([n for n in range(1000) if n not in guilty], guilty)
    assert attempts < 60 * len(guilty)


def test_a_limit_on_the_batch_causes_no_dead_letter():
    assert deliver(1000, lambda batch: "refused" if len(batch) > 50 else None)[:2] == (list(range(1000)), [])


def test_an_outage_causes_no_dead_letter_even_between_breaks():
    script = (["broken"] * (BREAKS_MAX - 1) + ["outage"] * 9) * 50
    assert deliver(1, lambda _: script.pop() if script else None)[:2] == ([0], [])


def test_the_delay_doubles_follows_a_request_and_starts_again_after_a_success():
    policy = FailurePolicy(1, (1, 300), lambda: 1.0)
    delays = [policy.failed("outage", 1, 0, requested).delay_s for requested in [0, 0, 90, 1e9, *[0] * 7]]
    assert delays == [1, 2, 90, 3600, 16, 32, 64, 128, 256, 300, 300]
    policy.accepted(1)
    assert policy.failed("outage", 0, 0).delay_s == 1


def test_a_destination_that_refuses_everything_causes_dead_letters_only_slowly():
    policy = FailurePolicy(1, (1, 300), lambda: 1.0, evidence=Evidence())
    dead = [now_s for now_s in range(1000) if policy.failed("refused", 1, now_s).is_dead_letter]
    assert dead[:REFUSALS_MAX] == list(range(REFUSALS_MAX))
    assert len(dead) == REFUSALS_MAX + 1000 // DOUBT_S


def test_items_in_doubt_are_probed_again_but_not_given_up():
    policy = FailurePolicy(1, (1, 300), lambda: 1.0, evidence=Evidence())
    for _ in range(UNCLEAR_MAX):
        assert not policy.is_in_doubt
        policy.failed("unclear", 1, 0)
    policy.probe_failed(0)
    assert [(policy.failed("unclear", 1, now_s).is_dead_letter, policy.tried) for now_s in (1, DOUBT_S)] == [
        (False, 2),
        (False, 1),
    ]


def test_one_arrival_during_an_outage_costs_at_most_the_head():
    policy = FailurePolicy(1, (1, 300), lambda: 1.0, evidence=(evidence := Evidence()))
    for now_s in (0, STALLED_S - 1, STALLED_S):
        assert not policy.is_in_doubt
        policy.failed("stalled", 1, now_s)
    policy.probe_failed(STALLED_S)
    evidence.record_arrival()
    assert [n for n in range(1, 1000) if policy.failed("stalled", 1, STALLED_S + n).is_dead_letter] == [UNCLEAR_MAX]


def test_each_item_has_its_own_time_before_the_policy_gives_up():
    policy = FailurePolicy(1, (1, 300), lambda: 1.0, give_up_s=10)
    assert [now_s for now_s in (0, 9, 10, 11, 20, 21) if policy.failed("outage", 1, now_s).is_dead_letter] == [10, 21]
