"""The autoscaling benchmark runs at a small size, and its ledger is complete."""

import pytest

from bench.autoscale.case import Case
from bench.autoscale.command import run_once
from bench.autoscale.results import FAULTS
from bench.common.brokers import THIS_CHECKOUT
from tests.support.outside import needs_programs

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.parametrize(
    "options",
    [{"shape": "storm", "policy": str(THIS_CHECKOUT / "configs/workers.yaml")}, {"shape": "hot", "sdk": True}],
    ids=["mqtt", "sdk"],
)
def test_every_acknowledged_reading_arrives(tmp_path, options):
    needs_programs("cc")
    result = run_once(
        Case(str(THIS_CHECKOUT), capacity=1000, devices=100, filters=2000, seconds=3, **options), tmp_path
    )
    assert not any(result["ledger"][name] for name in FAULTS)
    assert result["ledger"]["owed"] > 100
    assert [row["s"] for row in result["rows"]] == list(range(-3, 4))
    assert (tmp_path / f"{options['shape']}-1/operations.json").is_file()
