"""Visitors without a login get only the quantities that a setting names, unless the map is private to its machine."""

import contextlib
import json
import time

import pytest

from actors.services.web.history import history_of
from actors.services.web.site import Site
from actors.services.web.users import KnownUsers, Visitor
from cluster.config import config_from
from tests.support.web.history import write

FLAT = {"station": "flat-7", "lat": 40.4, "lon": -3.7, "door_code": 4711}
ROOF = {"station": "roof", "lat": 40.5, "lon": -3.6, "no2": 45}
USERS = {
    "roles": {"reader": {"receive": "all", "past": "all"}},
    "users": {name: {"role": "reader", "secrets": ["sha256:" + "0" * 64]} for name in ("portal", "ana")},
}


def site_in(folder, *, has_users=False, **web):
    settings = {"data_directory": str(folder), "output": {"path": "output", "all": True}, "web": web}
    if has_users:
        (folder / "users.yaml").write_text(json.dumps(USERS))
        (folder / "users.yaml").chmod(0o600)
        settings["users"] = str(folder / "users.yaml")
    return Site(config_from(settings), connect=None)


async def seen_by(site, user=None):
    """Return the quantities that a visitor can chart, and the stations whose tracks it gets."""
    visitor = Visitor(KnownUsers(site.config), user or site.config.web.user, is_logged_in=bool(user))
    with contextlib.closing(history_of(site, visitor)) as history:
        await history.catch_up()
        charted = [
            quantity
            for station, quantity in (("flat-7", "door_code"), ("roof", "no2"))
            if quantity in history.quantities and (await history.chart(station, quantity, 1))[1]
        ]
        return charted, [station for station in ("flat-7", "roof") if (await history.track(station, 1))[0]]


NAMED, FOUND = (["no2"], ["roof"]), (["door_code", "no2"], ["flat-7", "roof"])


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, FOUND),
        ({"has_users": True}, NAMED),
        ({"host": "192.0.2.7", "insecure": "no-tls"}, NAMED),
        ({"names": ["air.city.example"]}, NAMED),
        ({"proxies": ["127.0.0.1"]}, NAMED),
        ({"has_users": True, "quantities": ["door_code", "no2"]}, FOUND),
    ],
)
async def test_the_public_gets_no_number_that_nobody_chose(tmp_path, settings, expected):
    write(tmp_path, [FLAT, ROOF], accepted_us=time.time_ns() // 1000)
    assert await seen_by(site_in(tmp_path, **settings)) == expected


@pytest.mark.parametrize("order", [(None, "ana"), ("ana", None)])
async def test_a_user_keeps_its_quantities_in_the_history_that_it_shares_with_the_public(tmp_path, order):
    """The second order is also that of an upgrade, whose history has the quantities that the public map had found."""
    write(tmp_path, [FLAT, ROOF], accepted_us=time.time_ns() // 1000)
    site = site_in(tmp_path, has_users=True)
    assert {user: await seen_by(site, user) for user in order} == {None: NAMED, "ana": FOUND}
    assert len(list(tmp_path.glob("history/*.sqlite"))) == 1
