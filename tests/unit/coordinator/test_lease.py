"""When a standby coordinator may take the lease."""

from cluster.coordinator.lease import EXPIRY_MS, HANDOVER_MS, READ_MS, RENEW_MS, Lease, LeaseWatch, expiry_ms

HELD = Lease(term=3, counter=7, run="run", released=False)


def first_take(watch, begin_ms, lease=lambda _: HELD):
    """Read for a minute, and return after how many milliseconds the lease may be taken, or None."""
    return next((ms for ms in range(0, 60_000, READ_MS) if watch.read(lease(ms), begin_ms + ms)), None)


def test_a_renewed_lease_is_never_taken():
    assert first_take(LeaseWatch(), 0, lambda ms: HELD._replace(counter=ms // RENEW_MS)) is None


def test_an_unchanged_lease_expires_whatever_the_clock_shows():
    for begin_ms in (0, 10**12):
        watch = LeaseWatch()
        assert first_take(watch, begin_ms) == EXPIRY_MS
        assert watch.has_expired


def test_a_new_term_with_the_same_counter_gets_the_full_time():
    assert first_take(LeaseWatch(), 0, lambda ms: HELD._replace(term=3 + (ms >= 4000))) == 4000 + EXPIRY_MS


def test_an_outage_of_the_store_does_not_count():
    watch = LeaseWatch()
    assert not any(watch.read(HELD, ms) for ms in range(0, EXPIRY_MS, READ_MS))
    watch.failed()
    assert first_take(watch, 30_000) == EXPIRY_MS


def test_a_read_that_hung_does_not_expire_the_lease():
    watch = LeaseWatch()
    assert not watch.read(HELD, 0)
    assert not watch.read(HELD, 30_000)


def test_a_released_or_unused_lease_is_taken_at_once():
    for lease in (Lease(), HELD._replace(released=True)):
        watch = LeaseWatch()
        assert watch.read(lease, 0)
        assert not watch.has_expired


def test_the_exit_of_a_holder_frees_only_its_own_term():
    watch = LeaseWatch()
    watch.exited(3)
    assert watch.read(HELD, 0)
    assert not watch.read(HELD._replace(term=4), READ_MS)


def test_the_expiry_time_grows_with_the_silence_allowed_to_machines():
    assert [expiry_ms(lost_ms) for lost_ms in (2000, 2500, 10_000)] == [EXPIRY_MS, EXPIRY_MS, 12_500]


def test_after_a_handover_the_standby_that_sees_the_holder_exit_comes_first():
    released = HELD._replace(released=True)
    assert first_take(LeaseWatch(handover_ms=HANDOVER_MS), 0, lambda _: released) == HANDOVER_MS
    watch = LeaseWatch(handover_ms=HANDOVER_MS)
    watch.exited(HELD.term)
    assert watch.read(released, 0)
