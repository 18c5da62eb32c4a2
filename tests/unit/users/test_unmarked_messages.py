"""Whole messages as 0.26 stored and forwarded them, without `payload.mixed`."""

import msgspec
import pytest

from cluster.users.document import Role
from cluster.users.permission import Permission

ACME = Permission("acme", "customer", Role(receive='customer == "acme"'))


def whole(*readings, **plain):
    positions = {f"{at}.{name}": value for at, one in enumerate(readings) for name, value in one.items()}
    return {"topic": "hub/1", **readings[-1], **plain, **positions}


@pytest.mark.parametrize(
    ("attributes", "is_admitted"),
    [
        (whole({"customer": "globex"}, {"customer": "acme"}), False),
        (whole({"t": 1}, {"customer": "acme"}), False),
        (whole({}, {"customer": "globex"}, {"customer": "acme"}), False),
        (whole({"id": "globex"}, {"id": "acme"}, customer="acme"), False),
        (whole({"customer": "acme"}, {"customer": "acme"}) | {"payload.cut": 9}, False),
        (whole({"customer": "acme", "t": 1}, {"customer": "acme", "t": 2}), True),
        (whole({"t": 1}, {"t": 2}, customer="acme"), True),
        (whole({"device": "a", "customer": "acme", "t": 1}, {"device": "a", "t": 2}, customer="acme"), True),
        (whole({"device": "a", "t": 1}, {"device": "b", "customer": "acme"}), False),
        (whole({"customer": "acme"}), True),
        ({"customer": "acme", "0.t": 1, "1.t": 2}, True),
    ],
)
def test_a_role_must_permit_every_position(attributes, is_admitted):
    assert ACME.admits(msgspec.msgpack.encode(attributes)) is is_admitted
