"""The attributes that name a customer follow from the roles."""

import pytest

from cluster.config import config_from
from cluster.users.customers import customer_attributes, device_keys_for
from cluster.users.document import Role
from cluster.users.permission import Permission


@pytest.mark.parametrize(
    ("filters", "expected"),
    [
        (["all", "none"], ()),
        (['customer == "{user}"'], ("customer",)),
        (['tenant in ("{user.tenant}", "city") and public == true'], ("tenant",)),
        (['customers contains "/{user.customer}/"'], ("customers",)),
        (['owner == "acme"', 'owner == "bolt" and temp > 0'], ("owner",)),
        (['owner == "acme"', 'owner == "acme" and temp > 0'], ()),
        (["district == 3", "district == 4"], ()),
        (['topic starts_with "{user}/"', 'device == "{user}"', 'topic == "a"', 'topic == "b"'], ()),
        (['any(owners) == "{user}"'], ()),
    ],
)
def test_the_roles_name_the_customers(filters, expected):
    assert customer_attributes(Role(receive=one) for one in filters) == expected


@pytest.mark.parametrize(
    ("settings", "receive", "expected"),
    [
        ({}, "all", ("customer", "station")),
        ({}, 'customer == "{user}"', ("station",)),
        ({}, 'customer in ("{user}", "city")', ("customer", "station")),
        ({"device_key": "truck"}, "all", ("customer", "station", "truck")),
        ({"device_key": ["truck"]}, "all", ("truck",)),
    ],
)
def test_a_user_needs_the_customers_that_it_could_confuse(settings, receive, expected):
    permission = Permission("acme", "role", Role(receive=receive))
    assert device_keys_for(config_from(settings), ("customer", "quantity", "station"), permission) == expected
