"""On a week of Madrid air-quality data, durable rules agree with Spark while the cluster scales and slices crash."""

import pytest

from cluster.readings import open_readings
from tests.spark.rules import prove
from tests.unit.readings.test_madrid import REAL


@pytest.mark.skipif(not REAL.is_dir(), reason="Madrid's files of 2017 are not beside the project")
def test_top_ten_means_and_exceedances_equal_sparks(spark, tmp_path):
    found = prove(spark, open_readings(REAL), days=7, limit=50, folder=tmp_path)
    assert {name: one for name, one in found.items() if one.different or one.rule < 50} == {}
