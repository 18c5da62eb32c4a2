"""Sends the requests of Orion's functional test cases to an NGSI server of Kittiwake, and counts the cases that pass.

    python -m tests.ngsi.orion CHECKOUT/test/functionalTest/cases [--only PATTERN] [--failures]

The cases are under the AGPL, so they are not part of this repository. They are parsed, and never executed.

A response must have the expected status, `Location`, `Fiware-Total-Count` and body. Of an error, only the status and
the name are compared, because the specification leaves the description free. A notification must have the expected
method, path, body and headers, except `User-Agent`, `Host` and `Content-Length`.
"""

import argparse
import asyncio
import json
import logging
import re
import tempfile
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from yarl import URL

from actors.services.ngsi.entities import Target
from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.sender import WebhookSender
from actors.services.sinks.urls import http_url
from cluster.ngsi.changes import Update
from cluster.users.permission import EVERYTHING_ALLOWED
from tests.ngsi.orion_cases import LISTENER_PORT, LOCATION, Case, Unreadable, fits, is_left_out, request_of
from tests.support.brokers.edge import edge_broker
from tests.support.web.ngsi import endpoint, ngsi_api

SERVERS = 8
"""How many cases run at once, each on its own broker. Many cases sleep."""
SLEEP_S_MAX = 15
NOTIFICATION_S = 2.0
_IGNORED_HEADERS = ("user-agent", "host", "content-length", "accept-encoding")


class Differs(Exception):
    pass


class Unsupported(Exception):
    pass


def lines_of(body):
    """Return a body as the cases print it: JSON indented and with sorted keys, and 1.0 as 1."""
    try:
        value = json.loads(body, parse_float=lambda text: int(float(text)) if text.endswith(".0") else float(text))
    except ValueError:
        return [body.decode().strip()] if body.strip() else []
    return [line.strip() for line in json.dumps(value, indent=4, sort_keys=True, ensure_ascii=False).split("\n")]


def compare_body(expected, body):
    if len(expected) == 1 and fits(expected[0], body.decode()):
        return
    actual = lines_of(body)
    for wanted, line in zip([*expected, "(end)"], [*actual, "(end)"], strict=False):
        if not fits(wanted, line) and not all(one.startswith('"lastFailureReason"') for one in (wanted, line)):
            raise Differs(f"expected {wanted[:80]}, got {line[:80]}")


def compare_headers(expected, actual, names):
    for name in names:
        if not fits(expected.get(name, ""), actual.get(name, "")):
            raise Differs(f"expected {name}: {expected.get(name)}, got {actual.get(name)}")


async def send(api, case, words):
    """Send one request, compare the response, and return its Location header."""
    method, path, headers, body = request_of(words)
    expected = case.next_response()
    if method == "GET" and path.startswith("/v2/subscriptions"):
        await asyncio.sleep(0.1)  # as curl would take, so that the statistics include the last notification
    url = URL(api.url + path.replace(" ", "%20"), encoded=True)
    assert str(url.origin()) == api.url
    async with api.session.request(
        method, url, data=body or None, headers=headers | {"Connection": "close"}
    ) as response:
        body = await response.read()
    if response.status != int(expected.first_line.split()[1]):
        kind = Unsupported if response.status == 501 or b"NotSupportedQuery" in body else Differs
        raise kind(f"{method} {path[:80]}: expected {expected.first_line[9:]}, got {response.status} {body[:160]}")
    if response.status < 400:
        compare_headers(expected.headers, response.headers, ("location", "fiware-total-count"))
        compare_body(expected.body, body)
    elif (name := f'"{json.loads(body)["error"]}"') not in "".join(expected.body) and expected.body:
        raise Differs(f"{method} {path[:80]}: got {name}, expected {expected.body[-2:]}")
    return response.headers.get("Location", "")


async def collect(hook, received, count):
    """Wait for `count` notifications in all, and briefly for any that should not come."""
    try:
        while True:
            wait_s = NOTIFICATION_S if len(received) < count else 0.1
            received.append(await asyncio.wait_for(hook.received.get(), wait_s))
    except TimeoutError:
        if len(received) != count:
            raise Differs(f"expected {count} notifications, got {len(received)}") from None


def compare_notification(expected, actual):
    if not fits(re.sub(r" http://[^/]*", " ", expected.first_line), f"{actual.method} {actual.url}"):
        raise Differs(f"expected {expected.first_line}, got {actual.method} {actual.url}")
    compare_headers(expected.headers, actual.headers, expected.headers.keys() - _IGNORED_HEADERS)
    compare_body(expected.body, actual.body)


async def play(api, hook, case):
    location, received = "", []
    hook.status = 200 if case.has_endpoint else 503
    for command in case.commands:
        name, *words = map(case.expand, command)
        if "=" in name:
            variable, _, value = name.partition("=")
            case.variables[variable] = value.replace(LOCATION, location.rpartition("/")[2])
        elif name == "echo":
            case.skip_echo(" ".join(words))
        elif name == "orionCurl":
            location = await send(api, case, words)
        elif name == "sleep":
            if not re.fullmatch(r"[\d.]+s?", words[0]) or float(words[0].rstrip("s")) > SLEEP_S_MAX:
                raise Unreadable("long sleeps")
            await asyncio.sleep(float(words[0].rstrip("s")))
        elif name == "accumulatorCount":
            await collect(hook, received, int(case.next_line()))
        elif name == "accumulatorDump":
            expected = case.next_notifications()
            await collect(hook, received, len(expected))
            for one in zip(expected, received, strict=True):
                compare_notification(*one)
        elif name == "accumulatorReset":
            await asyncio.sleep(0.1)
            received.clear()
            hook.received = asyncio.Queue()


async def clear(server, hook):
    for trigger in list(server.subscriptions.triggers.by_id.values()):
        await server.subscriptions.delete(EVERYTHING_ALLOWED, trigger.subscription.service, trigger.subscription.id)
    for one in [entity for service in server.entities._services.values() for entity in service.values()]:
        target = Target(one.service, (one.path,), one.id, one.type)
        await server.entities.change(EVERYTHING_ALLOWED, target, lambda _: Update("delete", {}), "")
    hook.received = asyncio.Queue()


async def work(cases, results, hook_ports):
    """Run cases on a broker of its own, until none is left."""
    with tempfile.TemporaryDirectory() as directory:
        async with edge_broker(directory) as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            hook_ports.add(hook.port)

            def redirected(text):
                url = http_url(text)
                return url.with_host("127.0.0.1").with_port(hook.port) if url.port == LISTENER_PORT else url

            api.server.subscriptions.allowed = SimpleNamespace(check=redirected)
            while cases:
                name, case = cases.pop()
                try:
                    await play(api, hook, case)
                    results[name] = "passed", ""
                except Unreadable as error:
                    results[name] = "not run", str(error)
                except Unsupported as error:
                    results[name] = "refused as unsupported", str(error)
                except (Differs, ValueError) as error:
                    results[name] = "failed", str(error)
                await clear(api.server, hook)


async def run_cases(folder, only=""):
    """Return the outcome and its reason for each case whose name contains the regular expression `only`."""
    results, cases, hook_ports = {}, [], set()
    for path in sorted(Path(folder).rglob("*.test"), reverse=True):
        name = str(path.relative_to(folder))
        if path.is_file() and re.search(only, name):
            text = path.read_text(errors="replace")
            try:
                if is_left_out(name, text):
                    raise Unreadable("left out: crashes, fuzzing or security")
                cases.append((name, Case(text)))
            except Unreadable as error:
                results[name] = "not run", str(error)
    post = WebhookSender.post

    async def post_to_own_endpoints(sender, url, *arguments):
        if url.host != "127.0.0.1" or url.port not in hook_ports:
            raise DeliveryError("the runner sends only to its own endpoints")
        return await post(sender, url, *arguments)

    with mock.patch.object(WebhookSender, "post", post_to_own_endpoints):
        await asyncio.gather(*(work(cases, results, hook_ports) for _ in range(min(SERVERS, len(cases)))))
    return dict(sorted(results.items()))


def main():
    parser = argparse.ArgumentParser(prog="tests.ngsi.orion", description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", default="", help="a regular expression for the names of the cases")
    parser.add_argument("--failures", action="store_true", help="print the first difference of each failed case")
    options = parser.parse_args()
    logging.getLogger("kittiwake").setLevel(logging.ERROR)
    results = asyncio.run(run_cases(options.folder, options.only))
    for name, (outcome, reason) in results.items():
        if options.failures and outcome in ("failed", "refused as unsupported"):
            print(f"{outcome}: {name}: {reason}")
    counts = Counter(
        f"{outcome} ({reason})" if outcome == "not run" else outcome for outcome, reason in results.values()
    )
    for outcome, count in counts.most_common():
        print(f"{count:5} {outcome}")


if __name__ == "__main__":
    main()
