"""After any changes to settings and roles, a visitor gets nothing that a new cluster with today's settings hides.

One cluster lives through a seeded sequence of changes, with its histories, caches, alarms and phones. After each change
a new cluster gets the same readings, and every route of both is asked. Each value and coordinate is unique, so it is
recognised in any answer.
"""

import contextlib
import json
import random
import time
from collections import defaultdict

import pytest

from actors.services.web import coverage, sockets, zones
from actors.services.web.console.alarms import editor, history
from actors.services.web.console.alarms import screen as alarms_screen
from actors.services.web.console.devices import directory
from actors.services.web.console.devices import screen as devices_screen
from actors.services.web.history import follower
from actors.services.web.push import runner
from cluster.client import connect
from cluster.config import config_from
from tests.support.selection import slow, soak
from tests.support.waiting import deadline
from tests.support.web.push import PushService, push_settings, register
from tests.web.crawling import Crawler, facts_in, routes_of
from tests.web.fleet_site import ROLES, fleet_of, json_when, set_users
from tests.web.support import STORED

SETTINGS = {
    "quantities": [["temp", "speed", "door"], [], ["temp"], ["speed"], ["door"]],
    "positions": ["all", None, "known_devices", "with_quantity"],
    "conditions": [None, ["warm"], ["depot", "pulse"], []],
    "zones": [["depot"], []],
    "login": ["optional", "required", "none"],
    "limits": [None, "limits.yaml"],
    "readings": [{"station": "truck"}, {"station": "truck", "latitude": "y", "longitude": "x"}],
}
ROLE_KEYS = {
    "public receive": ["all", 'customer == "city"', 'customer == "city" and missing speed', 'customer == "nobody"'],
    "customer receive": ["all", 'customer == "{user}"', 'customer == "{user}" and missing speed'],
    "customer past": ["all", "1h", "none"],
}
CHOICES = SETTINGS | ROLE_KEYS
"""The first value of each shows the most."""
LIMITS = [{"name": "Fast", "set": "Roads", "quantity": "speed", "averaging": "reading", "value": 500}]
VISITORS = (None, "acme")
SENDS = {
    "city-1": [["temp", "lat"], ["speed", "lat"], ["temp"]],
    "city-2": [["speed", "lat"], ["door", "lat"]],
    "city-3": [["lat"]],
    "acme-1": [["temp", "speed", "lat"], ["temp", "lat"]],
    "bolt-1": [["temp", "door", "lat"], ["temp", "lat"]],
}
"""The attributes of the readings that each device sends before a change. Only the last one is retained."""
DEPOT = 40.1234, 5.1234, 55.1234, 15.1234
CONDITIONS = {
    "warm": "temp is number then when temp > 0 per customer, truck",
    "depot": f"exists lat then when within(lat, lon, {', '.join(map(str, DEPOT))}) per customer, truck",
    "pulse": "exists pulse then when pulse > 0 per customer, truck, pulse",  # a new alarm in each step, for the phones
    "blip": "exists blip then when blip > 0 per customer, truck",  # ends at once
}
OWN_CONDITION = "acme/own", "exists pulse then when pulse > 0 per truck"
"""Runs under the customer's role, so its past depends on the earlier roles."""
NAMES = [
    *SENDS,
    *(f"{name.partition('-')[0]}, {name}" for name in SENDS),
]  # with the customer, for those who see several
SUBJECTS = {"devices": NAMES, "quantities": ["temp", "speed", "door"], "conditions": ["depot", "acme/own"]}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in (
        *((follower, "REST_S", 0), (sockets, "REST_S", 0.01), (coverage, "FRESH_S", 0), (zones, "FRESH_S", 0.2)),
        *((directory, "FRESH_S", 0.2), (devices_screen, "KEPT_S", 0.2), (devices_screen, "LISTEN_S", 0.01)),
        *((alarms_screen, "ALARMS_FRESH_S", 0.2), (editor, "CONDITIONS_FRESH_S", 0.2), (history, "PAUSE_S", 0.1)),
        (runner, "TICK_S", 0.1),
    ):
        monkeypatch.setattr(module, name, value)


class Readings:
    """Makes up readings whose values and coordinates are all different, and remembers them."""

    def __init__(self, rng):
        self.sent = []  # pairs of a reading and the options with which it is published
        self.secrets = {*DEPOT, *SENDS}
        self._numbers = iter(rng.sample(range(10_001, 99_999, 2), 1000))
        self._start_s = int(time.time())

    def more(self, step):
        before = len(self.sent)
        for name, shapes in SENDS.items():
            device = {"truck": name, "customer": name.split("-")[0]}
            for number, names in enumerate(shapes):
                age_s = 100 - 10 * step - number + (7200 if number == 0 and len(shapes) > 1 else 0)
                options = {"valid_for": 3600, "key": name} if names is shapes[-1] else {}
                self.sent.append((device | {"time": self._start_s - age_s} | self._values(names), options))
            self.sent += [(device | {"pulse": 1 + step, "blip": 1}, {}), (device | {"blip": 0}, {})]
        return self.sent[before:]

    def _values(self, names):
        values = {name: next(self._numbers) / 100 for name in names}
        if "door" in names:
            values["door"] = f"code-{next(self._numbers)}"
        if "lat" in names:
            values |= {name: round(base + next(self._numbers) / 1e5, 5) for name, base in (("lat", 48), ("lon", 11))}
        self.secrets.update(values.values())
        return values


def apply_roles(monkeypatch, setup):
    monkeypatch.setitem(ROLES, "public", {"receive": setup["public receive"]})
    customer = {"receive": setup["customer receive"], "past": setup["customer past"], "define": "own"}
    monkeypatch.setitem(ROLES, "customer", customer)


@contextlib.asynccontextmanager
async def cluster_with(folder, setup, service):
    """Yield a fleet with these settings, and a crawler for each visitor."""
    is_new, web = not folder.exists(), {name: setup[name] for name in SETTINGS}
    if web["limits"]:
        web["limits"] = str(limits := folder.parent / web["limits"])
        limits.write_text(json.dumps({"limits": LIMITS}))
    sections = STORED | {"conditions": CONDITIONS}
    async with fleet_of(folder, sections, api=True, push=push_settings(service), **web) as fleet:
        if is_new:
            async with connect(fleet.broker.url, user="acme", password="emca") as acme:
                await acme.define(*OWN_CONDITION)
        routes = routes_of(fleet.broker.config)
        crawlers = [Crawler(await fleet.visitor(), user, routes, SUBJECTS) for user in VISITORS]
        for one in crawlers:
            await one.log_in()
        yield fleet, crawlers


async def publish(fleet, readings):
    for reading, options in readings:
        await fleet.boss.publish(reading, **options)


def part_of(route):
    """A route may show what the new cluster shows in another route of the same part, which has the same rules."""
    return "console" if route.startswith("/cluster/") else "api" if route.startswith("/v1/") else "map"


async def facts_of(crawlers, secrets):
    """Return the routes that show each fact, by visitor, part and fact."""
    routes = defaultdict(set)
    for crawler in crawlers:
        for route, text in (await crawler.crawl()).items():
            for fact in facts_in(text, secrets):
                routes[crawler.user, part_of(route), fact].add(route)
    return routes


def facts_on_phones(service, secrets):
    routes = {}
    for user in VISITORS:
        for message in service.messages[str(user)]:
            alarm = message | {"condition": message["title"].partition(":")[0]}
            routes |= {(user, "map", fact): {"phone"} for fact in facts_in(json.dumps(alarm), secrets)}
    return routes


def may_be_missing(fact):
    """A change of role restarts the customer's condition, and the end of an alarm is retained only for a minute."""
    return isinstance(fact, tuple) and fact[0] in (OWN_CONDITION[0], "blip")


def is_permitted_past(key, setup):
    """A visitor who receives everything may see what the customer's condition has raised under an earlier role."""
    user, part, fact = key
    is_public = user is None or (part == "map" and setup["login"] == "none")
    receives = setup["public receive" if is_public else "customer receive"]
    return receives == "all" and isinstance(fact, tuple) and fact[0] == OWN_CONDITION[0]


async def compare(changed, new, setup, secrets, phones, *, may_lag):
    """Crawl until both clusters show the same, so that neither is still loading. Return what the changed one shows.

    Args:
        may_lag: Whether a role has changed while the cluster runs, which takes effect within seconds. Otherwise even
            the first answer counts.
    """
    shown, allowed, leaked, missing = {}, {}, {}, []
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while True:
                shown = ({} if may_lag else shown) | await facts_of(changed, secrets) | phones()
                allowed |= await facts_of(new, secrets)
                leaked = {key: shown[key] for key in shown.keys() - allowed if not is_permitted_past(key, setup)}
                missing = [key for key in allowed if key not in shown and not may_be_missing(key[2])]
                if not leaked and not missing:
                    return shown
    raise AssertionError(f"only the changed cluster shows {leaked}; only the new one shows {missing}")


def changes(rng):
    """Yield setups, of which the first shows everything."""
    setup = {name: values[0] for name, values in CHOICES.items()}
    yield setup
    for changes_settings, changes_roles in ((True, False), (False, True), (True, False), (True, True)):
        # A history is kept only while its role stays the same, so these two settings change most often.
        names = ["quantities", "positions", rng.choice(list(SETTINGS))] if changes_settings else []
        names += rng.sample(list(ROLE_KEYS), 2) if changes_roles else []
        setup = setup | {name: rng.choice([one for one in CHOICES[name] if one != setup[name]]) for name in names}
        yield setup


@pytest.mark.parametrize("seed", [slow(0), *map(soak, range(1, 12))])
async def test_every_route_hides_what_a_new_cluster_would_hide(tmp_path, monkeypatch, seed):
    rng, folder, earlier = random.Random(seed), tmp_path / "changed", None
    readings = Readings(rng)
    async with PushService() as service, contextlib.AsyncExitStack() as running:
        for step, setup in enumerate(changes(rng)):
            print(f"step {step}: {setup}")
            apply_roles(monkeypatch, setup)
            restarts = earlier is None or any(setup[name] != earlier[name] for name in SETTINGS)
            if restarts:
                await running.aclose()
                service.messages.clear()
                fleet, changed = await running.enter_async_context(cluster_with(folder, setup, service))
                for one in changed if earlier is None else ():
                    await json_when(one.http, "/push", lambda found: "key" in found)
                    assert await register(one.http, service, str(one.user), one.user) == 200
                await publish(fleet, readings.more(step))
            else:
                set_users(folder)

            def phones(restarts=restarts):
                return facts_on_phones(service, readings.secrets) if restarts else {}

            async with cluster_with(tmp_path / f"new-{step}", setup, service) as (fresh, new):
                await publish(fresh, readings.sent)
                shown = await compare(changed, new, setup, readings.secrets, phones, may_lag=not restarts)
            if earlier is None:  # the test would pass if it recognised nothing
                assert {fact for user, part, fact in shown if (user, part) == ("acme", "map")} >= readings.secrets
            earlier = setup


def test_the_crawler_knows_how_to_ask_every_route(tmp_path):
    web = {"api": True, "push": {"contact": "mailto:air@city.example"}}
    paths, console = routes = routes_of(config_from({"data_directory": str(tmp_path), "web": web}))
    crawler = Crawler(None, "acme", routes, SUBJECTS)
    assert crawler._queries().keys() <= set(paths)
    assert all(crawler._bodies(route) for route in console.values() if not route.changes)
