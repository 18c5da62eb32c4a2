"""Runs seeds of the swarm simulator (`combined/`), and checks that it catches each of its mutants."""

import pytest

from cluster.connection_point import machine
from cluster.connection_point.endpoints.single_readings import accept_reads
from cluster.users.permission import Permission
from tests.sim.combined.mutants import MUTANTS
from tests.sim.combined.roaming import ALONE
from tests.sim.combined.scenario import play
from tests.support.selection import slow

SHARING = "away,sdk-publisher,sdk-session,mqtt-session"
KNOWN = {
    "message-freed-early": (0, "freed", SHARING),
    "message-never-freed": (0, "holders", SHARING),
    "payload-never-freed": (0, "liveness", SHARING),
    "block-deleted-early": (0, "freed", SHARING),
    "block-never-deleted": (0, "kept", SHARING),
    "block-never-rewritten": (1, "kept", "worker-group,sink,away,sdk-publisher,sdk-session,mqtt-session"),
    "no-gate": (0, "hole", "aim,expiry,clean-start,sdk-publisher"),
    "matchers-change-early": (0, "hole", "aim,unsubscribe,sdk-publisher,mqtt-session"),
    "ended-session-acknowledges": (6, "hole", "aim,clean-start,sdk-publisher"),
    "end-reported-early": (9, "liveness", "aim,clean-start,sdk-publisher"),
    "users-in-force-early": (39, "hole|liveness", "aim,users,subscriber-role,sdk-publisher"),
    "rule-ends-early": (5, "liveness|results", "conditions,failed-donor"),
    "gate-holds-everything": (0, "liveness", "full-disk,unsubscribe"),
    "will-deleted-early": (5, "liveness", "aim,fleet,moves,aim-moves"),
    "older-values-follow": (1, "older", "aim,retained,sdk-publisher,clean-session"),
    "fetcher-overtakes": (19, "older", "resubscribe,retained,sdk-publisher,mqtt-session,clean-session"),
    "qos0-redelivered": (1, "duplicate", "crash,qos0,devices,mqtt-session"),
    "queue-out-of-order": (0, "hole|order", "away"),
    "no-redelivered-flag": (0, "duplicate", "away,sdk-session"),
    "promised-before-stored": (0, "hole|liveness", "aim,crash,slow-disks"),
    "sequences-not-restored": (1, "duplicate", "aim,sdk-publisher,sdk-session"),
    "taken-by-both-homes": (0, "duplicate", "move,slow-disks,sdk-publisher,sdk-session"),
    "marks-end-early": (67, "duplicate|hole", "move,cut,crash,sdk-publisher,sdk-session"),
    "arrival-counts-as-seen": (8, "liveness|hole", "away,sdk-session"),
    "stale-acknowledgement": (29, "liveness", "users,rates,cut,devices,wills"),
    "repeated-publish-is-new": (8, "duplicate", "cut,crash,slow-disks,qos2,devices"),
    "exchanges-not-resumed": (4, "duplicate|hole|liveness", "handshakes,cut,qos2,devices,mqtt-session"),
    "exchange-before-stored": (16, "duplicate|hole|liveness", "aim,crash,slow-disks,qos2,devices,mqtt-session"),
    "group-deduplicates-like-others": (1, "liveness", "aim,crash,slow-disks,group,sdk-publisher"),
    "last-credit-unused": (2, "liveness", "users,rates,wills,devices,cut"),
    "deadline-runs-while-paused": (1, "liveness", "users,flood"),
    "will-known-by-topic": (17, "presence", "presence,moves"),
    "will-not-copied": (4, "liveness", "fleet,full-disk,crash,clean-start"),
    "will-not-held": (1, "will", "fleet,moves"),
    "login-timed-when-read": (8, "takeover", "presence,suspended-worker"),
    "last-report-wins": (28, "takeover", "presence,suspended-worker"),
    "socket-not-read": (4, "will|hole", "presence,suspended-worker"),
    "will-ignores-return": (12, "presence", "presence,suspended-worker"),
    "leaves-before-socket": (7, "noticed", "fleet,moves,move,plain"),
    "earlier-marks-stay-behind": (2, "duplicate", "moves,repeats,plain,clean-session,sdk-session,devices,qos2"),
    "marks-apply-to-groups": (6, "liveness", "moves,group,aim,crash,slow-disks,sdk-publisher,plain"),
    "login-without-sync": (3, "order", "roaming,skew"),
    "move-without-sync": (10, "order", "roaming,skew,moves"),
    "cut-without-stamp": (19, "order", "roaming"),
    "payload-not-bound": (7, "forgery", "users,devices"),
    "filter-sees-attributes-only": (0, "forgery", "users,devices,publisher-role"),
    "sdk-brings-payload": (2, "forgery", "users,sdk-publisher,publisher-role"),
    "any-key": (5, "liveness", "users,retained,devices,sdk-publisher"),
    "one-role-per-subject": (27, "leak", "users,tokens,sdk-session,mqtt-session"),
    "original-for-last-reading": (5, "leak", "users,split,devices"),
    "original-for-each-reading": (0, "duplicate", "split,devices,mqtt-session"),
    "no-barrier": (0, "liveness|results", "conditions,wide"),
    "no-watermarks": (2, "liveness|results", "conditions"),
    "donor-goes-on": (1, "liveness|results", "conditions,wide"),
    "cut-not-stored": (2, "liveness|results", "conditions"),
    "narrows-early": (143, "liveness|results", "aim,conditions,crash,slow-disks"),
    "partition-released-early": (3, "overlap", "worker-group,cut"),
    "partition-has-two-owners": (0, "overlap", "worker-group,cut"),
    "job-acknowledged-early": (0, "order|liveness", "worker-group,cut"),
    "dead-member-stays": (1, "liveness", "worker-group,cut"),
    "partitions-ignore-the-key": (0, "order", "worker-group,cut"),
    "queue-retires-early": (2, "hole|liveness", "sink"),
    "missing-answer-is-no": (3, "withheld", "sources,cut,move,lost-relays"),
    "narrower-before-wider": (3, "withheld", "sources,move,lost-relays"),
    "lease-from-receipt": (8, "withheld", "sources,slow-sensor"),
    "crashed-answer-forgotten": (32, "withheld", "sources,crash,lost-relays"),
    "narrow-box-of-not": (2, "withheld", "sources"),
    "unannounced-attribute-passes": (0, "withheld", "sources,slow-sensor"),
    "awake-without-confirmation": (2, "withheld", "sources,slow-sensor"),
    "lost-source-forgotten": (5, "withheld", "sources,silent-sensor"),
    "passive-wakes": (6, "liveness", "sources"),
}
"""For each mutant, the seed that is tried first, the invariants that it may break, and the features that expose it."""
RARE = (
    "narrower-before-wider",
    "users-in-force-early",
    "marks-end-early",
    "lease-from-receipt",
    "lost-source-forgotten",
)
"""Few seeds catch these, and seeds with conditions are slow, so the search is long whenever the schedules change."""
ONCE_FAILED = (46125127, 87201021, 87201422, 88100494, 90100439, 90109463, 459892483, 662865326)


@pytest.mark.full(after=7)
@pytest.mark.parametrize("seed", [*range(120), *ONCE_FAILED])
def test_safety_and_liveness_hold(seed):
    assert play(seed).failure is None, f"python -m tests.sim.combined --replay {seed}"


@pytest.mark.full
def test_a_seed_that_once_failed_holds_with_the_workloads_that_it_had():
    assert play(585713885, forced="-worker-group").failure is None
    assert play(87200567, forced="-placement").failure is None


@pytest.mark.full
def test_the_keep_alive_ends_a_connection_whose_takeover_the_device_has_given_up():
    assert play(18610014).failure is None


@pytest.mark.full
def test_a_will_that_lost_relays_delay_beyond_the_next_connack_is_dropped_and_logged():
    assert play(81360753).failure is None


@pytest.mark.full
def test_logins_do_not_wait_for_a_socket_that_could_not_be_passed():
    assert play(91039, forced="+saturated,+paced,+fleet,+retained,+devices,+moves,+crash,-placement").failure is None


@pytest.mark.full
def test_a_source_with_a_broken_connection_outlives_all_connection_points():
    assert play(443382571, forced="+sources").failure is None


@pytest.mark.full
def test_a_retained_message_is_handed_back_to_a_connection_point_that_then_crashes():
    assert play(618412962, forced="+sdk-session,+move,+crash").failure is None


@pytest.mark.full
def test_a_will_does_not_wait_for_a_socket_that_could_not_be_passed():
    assert play(90300019, forced="+fleet,+plain,+move,+aim,+crash,+slow-disks").failure is None


@pytest.mark.full
def test_a_divided_condition_counts_each_reading_of_a_fleet_once_despite_crashes():
    outcomes = [play(seed, forced="placement,plain,crash,aim-moves") for seed in range(4)]
    assert [one.failure for one in outcomes] == 4 * [None]
    assert any(" crashes" in "".join(one.trace) for one in outcomes)


@pytest.mark.full
def test_the_session_of_a_token_moves_during_a_forwarded_login_and_a_change_of_its_role():
    assert play(166241008, forced="+moves,+aim-moves,-workers,-replay").failure is None


@pytest.mark.full
def test_a_departing_connection_point_does_not_move_an_outdated_login():
    assert play(95, forced="presence,suspended-coordinator").failure is None


@pytest.mark.slow(after=6)
@pytest.mark.full
@pytest.mark.parametrize("seed", range(40))
def test_a_devices_stored_rows_keep_their_order_under_skewed_clocks(seed):
    assert play(seed, forced=ALONE).failure is None, f"python -m tests.sim.combined --replay {seed} --features {ALONE}"


def test_a_fleet_with_a_restricted_role_enters_the_loop_for_single_readings(monkeypatch):
    entered, leaves_unchanged = [], Permission.leaves_unchanged

    def record(permission, attributes):
        entered.append((permission.unrestricted_publish, "battery.volts" in attributes))
        assert leaves_unchanged(permission, attributes)
        return True

    monkeypatch.setattr(Permission, "leaves_unchanged", record)
    assert [play(seed, forced="fleet,fleet-role,users,crash").failure for seed in range(2)] == [None, None]
    assert set(entered) == {(False, True)}


def test_a_saturated_connection_point_gets_readings_together_with_other_reads(monkeypatch):
    round_sizes = []

    def record(reads, parts, clients):
        before = parts.counters["accepted"]
        accept_reads(reads, parts, clients)
        if parts.counters["accepted"] > before:
            round_sizes.append(len(reads))

    monkeypatch.setattr(machine, "accept_reads", record)
    features = "traffic,devices,qos1,mqtt-session,fleet,saturated,crash"  # a fleet alone sends too rarely to coincide
    assert [play(seed, forced=features).failure for seed in range(2)] == [None, None]
    assert max(round_sizes) > 1


def test_a_seed_with_all_workloads_is_the_same_run_each_time():
    first, second = (play(5, forced="+traffic,+conditions,+sources,+worker-group,-workers") for _ in range(2))
    assert first == second
    assert first.failure is None
    assert all(any(sign in line for line in first.trace) for sign in (" gets #", " gives ", " has awake sources"))


@pytest.mark.slow(after=12)
@pytest.mark.full(after=2)
@pytest.mark.parametrize(
    "name", [slow(name) if name in RARE or "conditions" in KNOWN[name][2] else name for name in MUTANTS]
)
def test_the_mutant_is_found(name):
    first, invariants, features = KNOWN[name]
    expected = tuple(f"Violation: {one}" for one in invariants.split("|"))
    with MUTANTS[name]():
        assert any((play(seed, forced=features).failure or "").startswith(expected) for seed in (first, *range(400)))
