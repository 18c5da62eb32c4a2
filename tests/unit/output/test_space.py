"""The division of a disk between the output and delivery."""

from types import SimpleNamespace

from cluster.output.space import Space, oldest_segments


def log(slot, *times_us):
    segments = {
        f"{slot}-{at}": SimpleNamespace(path=f"{slot}-{at}", first=at, last=at, bytes=10, time_last_us=time_us)
        for at, time_us in enumerate(times_us)
    }
    return SimpleNamespace(slot=slot, segments=segments)


def oldest(backlogs, size):
    return [one.path for one in oldest_segments([log(0, 1, 2, 3, 9), log(1, 8)], backlogs, size)]


def test_a_quiet_log_keeps_its_recent_rows_while_another_has_older_ones():
    assert oldest([], 25) == ["0-0", "0-1", "0-2"]


def test_the_sink_that_is_furthest_behind_decides_what_is_spared():
    assert oldest([{0: 3, 1: 1}, {0: 1}], 99) == ["0-0"]


def test_only_owed_rows_use_the_reserve_and_only_half_of_it():
    space = Space(total=1600, free=400, unsealed=0, is_shared=True)
    assert not space.fits(1, is_owed=False)
    assert (space.fits(100, is_owed=True), space.fits(101, is_owed=True)) == (True, False)
    assert space._replace(is_shared=False).fits(200, is_owed=False)
