"""What a table without `stamps` does, and who can read a new lake."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.config.pipeline import TableSettings
from cluster.spark.jobs.options import folder_of
from tests.spark.support import Lake
from tests.support.output.pipeline_oracle import rows_of
from tests.support.output.rows import NOON_US

MIDNIGHT_S = NOON_US // 10**6 // 86_400 * 86_400 - 86_400
A_DAY = [{"station": "a", "time": MIDNIGHT_S + 3600 * hour, "x": 1} for hour in range(24)]


def counts(lake, period="1d"):
    return [one["readings"] for one in sorted(rows_of(lake.to, f"air_{period}"), key=lambda one: one["start"])]


def test_the_hourly_readings_of_a_day_give_one_daily_row(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*A_DAY)
    lake.start(air=TableSettings(every=("1d",)))
    lake.run()
    assert counts(lake) == [24]


@pytest.mark.parametrize(("stamps", "days", "halves"), [("end", [1, 23], [1, 12, 11]), ("start", [24], [12, 12])])
def test_a_table_keeps_its_stamps_also_for_a_new_period(spark, tmp_path, stamps, days, halves):
    lake = Lake(spark, tmp_path)
    lake.publish(*A_DAY)
    lake.start(air=TableSettings(every=("1d",), stamps=stamps))
    lake.run()
    for every in (("1d",), ("12h",), ("12h", "1d")):
        lake.start(air=TableSettings(every=every))
        assert lake.run().task == ""
    assert (counts(lake), counts(lake, "12h")) == (days, halves)


@pytest.fixture
def usual_umask():
    former = os.umask(0o022)
    yield
    os.umask(former)


@pytest.mark.usefixtures("usual_umask")
def test_only_a_new_lake_is_private_and_one_chmod_opens_it(spark, tmp_path):
    for name, mode in (("new", 0o700), ("shared", 0o755)):
        (tmp_path / name).mkdir()
        lake = Lake(spark, tmp_path / name)
        if name == "shared":
            os.mkdir(lake.to)
        lake.publish(*A_DAY)
        lake.start()
        lake.run()
        assert [stat.S_IMODE(os.stat(one).st_mode) for one in (lake.to, f"{lake.to}/air")] == [mode, 0o755]
        assert {stat.S_IMODE(one.stat().st_mode) for one in Path(lake.to).rglob("*.parquet")} == {0o644}


@pytest.mark.usefixtures("usual_umask")
def test_a_new_folder_of_results_is_private(tmp_path):
    assert stat.S_IMODE(folder_of(tmp_path / "results").stat().st_mode) == 0o700


@pytest.mark.usefixtures("usual_umask")
def test_the_scratch_folders_of_spark_are_private(tmp_path):
    program = (
        "import os, pathlib; from cluster.spark.session import session; session('scratch'); "
        "print(*(oct(one.stat().st_mode & 0o777) for one in pathlib.Path(os.environ['TMPDIR']).glob('blockmgr-*')))"
    )
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["0o700"]
