"""The division of a disk between the output and delivery."""

from types import SimpleNamespace

import pytest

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


@pytest.mark.parametrize(
    ("free_mb", "stored_mb", "deleted_mb"),
    [
        (600, 200, 0),  # no deletion could admit new rows
        (156, 200, 100),  # but delivery needs the space
        (1200, 200, 0),  # the output has used only half of what it can
        (1024, 480, 100),
        (1024, 50_000, 640),
    ],
)
def test_a_disk_that_other_files_have_filled_costs_no_rows_in_vain(free_mb, stored_mb, deleted_mb):
    space = Space(total=500 << 30, free=free_mb << 20, unsealed=0, is_shared=True)
    assert space.shortage(0, stored_mb << 20) == deleted_mb << 20
