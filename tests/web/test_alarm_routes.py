"""A plain model of who learns of which alarm, and random actions that change both it and a broker.

After each action, the console, two webhooks, a real Alertmanager and a phone must agree with the model.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter, defaultdict
from dataclasses import dataclass

import aiohttp
import pytest

from bench.common.servers import unused_port
from cluster.users.secrets import stored_secret
from tests.support.sinks import Receiver, alertmanager, running
from tests.support.waiting import WAIT_LIMIT_S, deadline, until
from tests.support.web.push import PushService, push_settings, register
from tests.web.alarm_support import console_as
from tests.web.fleet_site import ROLES, fleet_of, set_users

RULES = {
    "warm": ("warm is number then when warm > 8 per customer, truck", ("customer", "truck")),
    "zone": ("zone is number then when zone > 8 per district", ("district",)),
    "door": ("door is number then when door > 8 silent 1s per truck", ("truck",)),
    "cold": ("cold is number then when cold > 8 per truck", ("truck",)),
}
SEVERITIES = ["info", "warning", "critical"]
CRITICAL = "exists condition and condition_severity == 'critical'"
PLAIN = [("17", "T1"), ("17", "T2"), ("bolt", "T3")]
ALIKE = [("17", 55), ("17", "55"), (17, 55), ("a, b", "c"), ("a", "b, c")]
"""The (customer, truck) of some trucks. The user `17` may see only those of the customer "17"."""
QUICK = {
    "actors.services.sinks.consumer.IDLE_S": 0.2,
    "actors.services.sinks.muting.POLL_S": 0.02,
    "actors.services.web.console.alarms.screen.ALARMS_FRESH_S": 0,
    "actors.services.web.push.runner.TICK_S": 0.05,
}


@dataclass
class Alarm:
    about: dict
    is_sent: bool = False
    was_sent: bool = False  # with any severity
    acknowledged: int = -1  # the highest severity at which it was


def printed(key):
    return ", ".join(map(str, key))


class Model:
    """An alarm's name is (condition, key, kind), and a mute is (condition, device)."""

    def __init__(self):
        self.active, self.mutes, self.messages = {}, {}, defaultdict(list)
        self.severity = dict.fromkeys(RULES, "warning")

    def is_muted(self, name):
        about = self.active[name].about.items()
        return any(condition in ("", name[0]) and device.items() <= about for condition, device in self.mutes.values())

    def set(self, condition, reading, is_active, kind="when"):
        about = {name: reading[name] for name in RULES[condition][1]}
        name = condition, tuple(about.values()), kind
        if is_active:
            self.active.setdefault(name, Alarm(about))
        elif name in self.active:
            self.send_end(name)
            del self.active[name]
        self.send_starts()

    def send_starts(self):
        for name, alarm in self.active.items():
            if not alarm.is_sent and not self.is_muted(name):
                alarm.is_sent = alarm.was_sent = True
                self.messages[name].append(("start", self.severity[name[0]]))

    def send_end(self, name):
        if self.active[name].is_sent:
            self.active[name].is_sent = False
            self.messages[name].append(("end", self.severity[name[0]]))
        elif self.active[name].was_sent:  # a mute holds the start with the new severity
            self.messages[name].append(("end", self.severity[name[0]], *SEVERITIES))  # only for a sink of them all

    def rank(self, name):
        return SEVERITIES.index(self.severity[name[0]])


class Routes:
    def __init__(self, seed, trucks, limit_s):
        self.random, self.trucks, self.limit_s = random.Random(seed), trucks, limit_s
        self.model, self.numbers = Model(), itertools.count()
        self.chat, self.pager, self.push = Receiver(self.respond), Receiver(), PushService()
        self.is_down, self.first_refused = False, None

    async def start(self, folder, stack):
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setitem(ROLES, "operator", ROLES["operator"] | {"carry": True})  # it may set `edge.time`
        for name, value in QUICK.items():
            patch.setattr(name, value)
        self.unlimited = stack.enter_context(pytest.MonkeyPatch.context())
        self.unlimited.setattr("actors.services.web.push.outbox.BURST", 10_000)
        self.folder, self.port = folder, unused_port()
        for server in (self.chat, self.pager, self.push, alertmanager(folder, self.port)):
            await stack.enter_async_context(server)
        manager = {"url": f"http://127.0.0.1:{self.port}", "resend_s": 0.2}
        sinks = {
            "chat": {"filter": "exists condition and exists condition_severity", "webhook": {"url": self.chat.url}},
            "pager": {"filter": CRITICAL, "webhook": {"url": self.pager.url}},
            "manager": {"filter": "exists condition", "alertmanager": manager},
        }
        sections = {"sinks": sinks, "folding": {"grace_ms": 10}}
        self.fleet = await stack.enter_async_context(fleet_of(folder, sections, push=push_settings(self.push)))
        self.admin, self.console = self.fleet.broker.admin, await console_as(self.fleet)
        for name, (text, _) in RULES.items():
            await self.admin.define(name, text, severity="warning")
        for name in sinks:
            await stack.enter_async_context(running(self.fleet.broker, name))
        assert await register(await self.fleet.visitor("boss"), self.push, "phone", "boss") == 200

    def respond(self, request):
        """Recover at a retry of the first message. A probe that succeeded first could rightly outdate others."""
        if self.is_down:
            self.first_refused = self.first_refused or request.body
        elif request.body == self.first_refused:
            self.first_refused = None
        return 503 if self.first_refused else 200

    # Views: each returns what it has found, and what the model expects.

    async def in_console(self):
        model, found, expected = self.model, Counter(), Counter()
        for one in (await self.console("alarms"))["alarms"]:
            state = one["severity"], "acknowledged" * bool(one["acknowledged"]), "muted" * bool(one["muted_until_s"])
            found[one["condition"], one["key"], "silent" if one["silent"] else "when", *state] += 1
        for name, alarm in model.active.items():
            state = "acknowledged" * (alarm.acknowledged >= model.rank(name)), "muted" * model.is_muted(name)
            expected[name[0], printed(name[1]), name[2], model.severity[name[0]], *state] += 1
        return found, expected

    def in_webhook(self, receiver, severities):
        found = defaultdict(list)
        for one in (request.attributes for request in receiver.accepted):
            key = (one["key_1"], one["key_2"]) if "key_1" in one else (one["key"],)
            name = one["condition"], key, "when" if one["what"] in ("entered", "left") else "silent"
            found[name].append(("start" if one["what"] in ("entered", "silent") else "end", one["condition_severity"]))
        expected = {
            name: [one[:2] for one in sent if {*one[1:]} <= {*severities}] for name, sent in self.model.messages.items()
        }
        return [{(name, *sent) for name, sent in each.items() if sent} for each in (found, expected)]

    async def in_chat(self):
        return (set(), set()) if self.is_down else self.in_webhook(self.chat, SEVERITIES)

    async def in_pager(self):
        return self.in_webhook(self.pager, ["critical"])

    async def in_alertmanager(self):
        model, found = self.model, {"no answer"}
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.request("GET", f"http://127.0.0.1:{self.port}/api/v2/alerts") as answer:
                labels = [one["labels"] for one in await answer.json()]
            found = {(one["alertname"], one["key"], one["kind"], one["severity"]) for one in labels}
        firing = (name for name in model.active if not model.is_muted(name))
        return found, {(condition, printed(key), kind, model.severity[condition]) for condition, key, kind in firing}

    def on_screen(self, phone):
        newest = {one["tag"]: one for one in self.push.messages[phone]}.values()
        shown = [one for one in newest if not one.get("ended")]
        return Counter((name, one.get("station")) for one in shown for name in RULES if name in one["title"])

    async def on_phone(self):
        sent = [(name[0], alarm.about.get("truck")) for name, alarm in self.model.active.items() if alarm.is_sent]
        return self.on_screen("phone"), Counter((condition, truck and str(truck)) for condition, truck in sent)

    async def check(self, *views):
        self.model.send_starts()
        views = views or (self.in_console, self.in_chat, self.in_pager, self.in_alertmanager, self.on_phone)
        end_s = time.monotonic() + self.limit_s
        while True:
            pairs = {view.__name__: await view() for view in views}
            wrong = [f"{name} has {a - b} and lacks {b - a}" for name, (a, b) in pairs.items() if a != b]
            if not wrong:
                return
            assert time.monotonic() < end_s, "\n".join(wrong)
            await asyncio.sleep(0.05)

    # Steps of actions

    async def report(self, condition, value, customer, truck):
        reading = {"customer": customer, "truck": truck, "district": "north", condition: value}
        await self.fleet.boss.publish(reading)
        self.model.set(condition, reading, value > 8)

    def new_truck(self):
        return f"N{next(self.numbers)}"

    async def measure_or_acknowledge(self):
        for _ in range(2):
            await self.random.choice([self.measure, self.measure, self.acknowledge])()

    @contextlib.asynccontextmanager
    async def muted(self, condition, device, **request):
        """Mute with a request to the console, or else with `Admin`."""
        if request:
            await self.console("alarm-mute", until_s=time.time() + 3600, **request)
        else:
            await self.admin.mute(condition, device, until_s=time.time() + 3600)
        mute = (await self.admin.mutes())[-1].id
        self.model.mutes[mute] = condition, device
        await self.check()
        yield
        await self.admin.unmute(mute)
        del self.model.mutes[mute]
        await self.check()

    async def activation_of(self, name):
        """Find an alarm's row without its printed key."""
        async with await self.fleet.boss.subscribe(f"condition == '{name[0]}'", initial="valid") as results:
            wanted = name[1] if len(name[1]) > 1 else name[1][0], name[2].replace("when", "entered")
            starts = [one for one in await results.caught_up() if (one.per, one.what) == wanted]
        rows = [one["activation"] for one in (await self.console("alarms"))["alarms"]]
        found = [[name[0], one.sequence, one.at] for one in starts]
        return found[0] if found and found[0] in rows else await self.activation_of(name)  # it is retained a bit later

    async def set_severity(self, condition, severity):
        await self.admin.define(condition, RULES[condition][0], replace=True, severity=severity)
        for name in self.model.active:
            if name[0] == condition and severity != self.model.severity[condition]:
                self.model.send_end(name)
        self.model.severity[condition] = severity
        await self.check()

    async def set_customer(self, **entry):
        version = (await self.admin.users())["version"]
        roles = {"muting": {"receive": 'customer == "{user}"', "acknowledge": True}}
        set_users(self.folder, roles, **({"17": entry | {"secrets": [str(stored_secret("71"))]}} if entry else {}))
        async with deadline():
            while (await self.admin.users())["version"] == version:
                await asyncio.sleep(0.05)

    # Actions

    async def measure(self):
        for truck in self.random.choices(self.trucks, k=8):
            await self.report(self.random.choice(["warm", "warm", "zone"]), self.random.choice([1, 9, 9]), *truck)
        await self.check()

    async def acknowledge(self, name=None):
        if name := name or self.random.choice([*self.model.active] or [None]):
            await self.console("alarm-acknowledge", activation=await self.activation_of(name))
            alarm = self.model.active[name]
            alarm.acknowledged = max(alarm.acknowledged, self.model.rank(name))
        await self.check()

    async def mute_truck(self):
        customer, truck = self.random.choice(PLAIN)
        async with self.muted("", {"truck": truck}):
            for condition, value in itertools.product(("zone", "warm"), (1, 9)):
                await self.report(condition, value, customer, truck)
            await self.check()
            await self.measure_or_acknowledge()
            await self.set_severity("warm", self.random.choice(SEVERITIES))

    async def mute_alarm(self):
        await self.report("warm", 9, *(truck := self.random.choice(self.trucks)))
        await self.check()
        name = "warm", truck, "when"
        async with self.muted("warm", self.model.active[name].about, activation=await self.activation_of(name)):
            await self.measure_or_acknowledge()
            await self.set_severity("warm", SEVERITIES[self.model.rank(name) - 1])
            await self.report("warm", 1, *truck)
            await self.check()

    async def fall_silent(self):
        await self.report("door", 9, "bolt", truck := self.new_truck())
        self.model.set("door", {"truck": truck}, True, "silent")
        await self.acknowledge(("door", (truck,), self.random.choice(["when", "when", "silent"])))

    async def change_severity(self):
        await self.measure()
        await self.acknowledge()
        condition = self.random.choice([name[0] for name in self.model.active] or ["warm"])
        for severity in self.random.sample(SEVERITIES, 3):
            await self.set_severity(condition, severity)
            await self.measure_or_acknowledge()

    async def outage(self):
        self.is_down = True
        await self.report("warm", 9, "bolt", self.new_truck())
        await until(lambda: self.first_refused)
        async with self.muted("warm", {}):
            await self.measure()
            await self.measure()
        await self.measure()
        await self.set_severity("warm", self.random.choice(SEVERITIES))
        self.is_down = False
        await self.check()

    async def late_gateway(self):
        """Publish a gateway's backlog during a mute. Of its three alarms, an earlier mute covers only the second."""
        times, reading = [time.time() - 0.01, time.time()], {"truck": self.new_truck()}
        async with self.muted("cold", {}):
            times += [time.time() - 0.01 * number for number in (3, 2, 1)]
        values = zip([*times, time.time()], (9, 1) * 3, strict=True)
        async with self.muted("cold", {}):
            await self.fleet.boss.publish_many([reading | {"edge.time": at_s, "cold": value} for at_s, value in values])
            messages = [(what, self.model.severity["cold"]) for what in ("start", "end")]
            self.model.messages["cold", (reading["truck"],), "when"] = 2 * messages
            await self.check()

    async def remove_user(self):
        await self.set_customer(role="muting")
        await (await console_as(self.fleet, "17"))("alarm-mute", condition="warm", until_s=time.time() + 3600)
        self.model.mutes["17"] = "warm", {"customer": "17"}
        await self.report("warm", 9, "17", self.new_truck())
        await self.measure()
        await self.set_customer(
            **self.random.choice([{}, {}, {"role": "customer"}, {"role": "muting", "disabled": True}])
        )
        del self.model.mutes["17"]
        await self.check()

    async def flap(self):
        """Let a new phone, with the real allowance, get a critical alarm after a flapping one. This must come last."""

        async def on_new_phone():
            return {("zone", None)} & self.on_screen("new").keys(), {("zone", None)}

        await self.report("zone", 1, *PLAIN[0])
        await self.check()
        await self.set_severity("zone", "critical")
        self.unlimited.undo()
        assert await register(await self.fleet.visitor("boss"), self.push, "new", "boss") == 200
        for value in (9, 1) * 7:
            await self.report("warm", value, "bolt", "flapping")
            await asyncio.sleep(0.1)
        await self.report("zone", 9, *PLAIN[0])
        await self.check(on_new_phone)


ACTIONS = ("mute_truck", "mute_alarm", "fall_silent", "change_severity", "outage", "late_gateway", "remove_user")


async def check_routes(folder, seed, rounds, actions=ACTIONS, trucks=(*PLAIN, *ALIKE), limit_s=WAIT_LIMIT_S):
    async with contextlib.AsyncExitStack() as stack:
        routes = Routes(seed, trucks, limit_s)
        await routes.start(folder, stack)
        for action in (*routes.random.sample(actions * rounds, len(actions) * rounds), "flap"):
            print(action, end=" ", flush=True)
            async with asyncio.timeout(5 * limit_s):
                await getattr(routes, action)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_console_the_sinks_and_a_phone_agree_with_the_model(tmp_path, seed):
    asyncio.run(check_routes(tmp_path, seed, rounds=1))
