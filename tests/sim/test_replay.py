"""Subscriptions with `since` under simulated faults, and the mutants that the simulator must catch."""

import pytest

from tests.sim.replay import MUTANTS, SCHEDULES, Subscriber, World, interrupted_at_the_start, run
from tests.support.clients.inboxes import consume
from tests.support.selection import seeds, slow


@pytest.mark.full(after=7)
@pytest.mark.parametrize("seed", [*range(20), 305933755])  # in the last, two copies of a publisher's stream interleave
def test_a_late_subscriber_gets_what_an_early_one_got(seed):
    run(seed)


@pytest.mark.full
def test_before_now_misses_nothing_after_a_crash_while_the_subscription_opens():
    run(449436971)


@pytest.mark.full
def test_no_notification_overtakes_the_report_of_a_drop_before_a_crash():
    run(574744320)


@pytest.mark.full
def test_a_view_change_ends_if_the_last_write_was_synced_by_a_recovery():
    run(443382539)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", seeds(1, 4))
@pytest.mark.parametrize("schedule", [*SCHEDULES.values(), interrupted_at_the_start])
def test_rare_schedules(schedule, seed):
    run(seed, schedule=schedule)


@pytest.mark.parametrize("mutant", [name if name in SCHEDULES else slow(name) for name in MUTANTS])
def test_mutants_are_caught(mutant):
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(60):
            run(seed, mutant, SCHEDULES.get(mutant))


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    "rule",
    [
        "silent 2s per p",
        "when k > 0 lasting 1s per p",
        "show mean(k) as m every 2s per p",
        "top 2 by n desc within 1s",
    ],
)
def test_a_rule_emits_the_same_results_on_the_past_as_it_did_live(rule):
    world = World(1)
    texts = (f"true then {rule}", f"true then {rule} since 1h", f"true then {rule} warm 1h")
    live, late, warm = world.late = [Subscriber(world, str(at), text, durable=False) for at, text in enumerate(texts)]
    world.clients = [*world.publishers, *world.late]
    results = {one: [] for one in world.late}

    def wait(ticks):
        for _ in range(ticks):
            world.tick()
            for client in world.clients:
                client.connect()
            while world.step():
                for one, found in results.items():
                    found += one.inbox.queue
                    while one.inbox.queue:
                        consume(one.protocol.delivery, one.inbox)
                    one.write()

    def publish(count):
        for _ in range(count):
            world.rng.choice(world.publishers).publish()
            wait(world.rng.choice([1, 5, 20]))

    live.subscribe()
    wait(5)
    publish(30)
    late.subscribe()
    warm.subscribe()
    wait(10)
    publish(10)
    wait(100)
    seen = {one: sorted(repr((n.what, n.per, n.at, n.attributes)) for n in found) for one, found in results.items()}
    assert seen[late] == seen[live]
    assert len(seen[live]) > 5
    assert {n.initial for n in results[late]} == {True, False}
    assert [n.number for n in results[warm]] == list(range(1, len(results[warm]) + 1))
    news = {one: [(n.what, n.per, n.at) for n in results[one] if not n.initial] for one in (late, warm)}
    assert news[warm] == news[late]
