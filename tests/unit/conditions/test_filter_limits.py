"""Limits on filters and attribute names also apply to conditions."""

import pytest

from cluster.config import ClientLimits, Config, FilterSettings
from cluster.errors import FilterError, RefusedError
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


@simulated
async def test_the_expressions_of_conditions_and_shared_rules_have_their_own_allowance():
    config = Config(client_limits=ClientLimits(computed_steps=3))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.subscribe("a / b > 0")
        await client.define("one", "a + b > 1 then only a > 0")
        await client.define("one", "a - b > 1 then only a > 0", replace=True)
        await client.define("two", "a - b > 2 then only a > 0")
        with pytest.raises(RefusedError, match="6 steps"):
            await client.define("three", "a * b > 1 then only a > 0")
        with pytest.raises(RefusedError, match="6 steps"):
            await client.subscribe("a * b > 1", only="a > 0", shared=True)
        results = await client.subscribe("condition == 'two'")
        await client.publish({"a": 5, "b": 1})
        assert len(await rest(results)) == 1
