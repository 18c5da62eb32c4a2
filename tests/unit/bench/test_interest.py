"""The benchmark of interest, at a small size. It checks the interest in each source itself."""

import asyncio

import pytest

from bench.interest import measure


@pytest.mark.full
def test_some_sources_are_awake():
    assert 0 < asyncio.run(measure(200, 300))["% of the sources awake"] < 100
