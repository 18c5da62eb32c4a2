"""Limits on filters and attribute names also apply to conditions."""

from __future__ import annotations

import pytest

from cluster.config import Config, FilterSettings
from cluster.errors import FilterError
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest


@simulated
async def test_a_condition_may_be_as_large_as_the_configuration_allows():
    config = Config(filters=FilterSettings(predicates=100))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("large", " or ".join(f"x == {number}" for number in range(80)) + " then only x > 0")
        results = await client.subscribe("condition == 'large'")
        await client.publish({"x": 79})
        assert len(await rest(results)) == 1


@simulated
async def test_a_shown_value_whose_name_is_too_long_for_an_attribute_is_refused():
    async with LocalCluster() as cluster, cluster.connect() as client:
        with pytest.raises(FilterError, match="name it with 'as'"):
            await client.define("long", f"true then show mean({'x' * 255})")
