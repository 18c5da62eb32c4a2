"""The manual's examples, run on a whole cluster with a simulated clock: by keywords, as text, and as commands."""

import asyncio
import contextlib
import json
import os
import re
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.cli import main
from cluster.config import Config, FoldingSettings, Timing
from cluster.rules.parsed import OPTIONS, RULES
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.conversation import conversation
from tests.support.waiting import until

TEXT = manual.page("reference/rules.md")
MORE = Path(__file__).with_name("rule_examples.md").read_text("utf-8")
EXAMPLES = [one for text in (TEXT, MORE) for one in text.partition("\n## Examples\n")[2].split("\n### ")[1:]]
MIDNIGHT_S = 1_767_225_600
LAST_S = 3700
"""Every example has emitted all its results by this time."""
STEP_S = 100
PATIENT = Config(
    timing=Timing(client_heartbeat_ms=600_000, role_lost_ms=600_000), folding=FoldingSettings(grace_ms=2000)
)


def value_of(text):
    return text if text[0].isalpha() else json.loads(text)


def events_of(lines):
    """Return (second, publisher, attributes) in order of time; the publisher None stands for the context."""
    events = []
    for publisher, line in enumerate(lines):
        words = line.split()[1:]
        fixed = dict(word.split("=") for word in words if "=" in word)
        names, *steps = (word for word in words if "=" not in word)
        for second, values in (step.split(":") for step in steps):
            written = fixed | dict(zip(names.split(","), values.split(","), strict=True))
            attributes = {name: value_of(text) for name, text in written.items()}
            events.append((int(second), None if line.startswith("context ") else publisher, attributes))
    return sorted(events, key=lambda event: event[0])


def shown(told, names):
    """Return a notification, given as `kittiwake sub --envelope` prints it, as it stands in the manual."""
    fields = told["attributes"] | told | {"at": told.get("at", told["time"]) - MIDNIGHT_S}
    values = [tuple(fields[name]) if isinstance(fields[name], list) else fields[name] for name in names]
    return " ".join(f"{one:.10g}" if isinstance(one, float) else str(one) for one in values)


@contextlib.asynccontextmanager
async def by_methods(client, calls, told):
    """Call the client's methods; yield how to set the context; add what the last call's stream got to `told`."""
    async with client:
        for call in calls:
            stream = await eval(f"client.{call}")
        yield client.set_context
    told += [{name: getattr(one, name) for name in ("what", "per", "at", "time", "attributes")} async for one in stream]


@contextlib.asynccontextmanager
async def by_commands(cluster, client, commands, told, monkeypatch, capsys):
    """The same with commands. They run in a thread, and reach the cluster through its loop in place of a socket."""
    loop = asyncio.get_running_loop()

    def run(work):
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    async def set_context(values):
        print(json.dumps(values), file=positions, flush=True)
        await until(lambda: values.items() <= client.context.items())

    monkeypatch.setattr("cluster.client.connect", lambda *_, **__: client)
    monkeypatch.setattr("actors.tools.commands.subscribe.run", lambda command: run(command(None)))
    monkeypatch.setattr("actors.tools.commands.condition.ask", lambda _, question: run(question(cluster.admin)))
    for command in commands[:-1]:
        await asyncio.to_thread(main, command, standalone_mode=False)
    reading, writing = os.pipe()
    with os.fdopen(reading) as stdin, os.fdopen(writing, "w") as positions:
        monkeypatch.setattr("sys.stdin", stdin)
        running = asyncio.create_task(asyncio.to_thread(main, [*commands[-1], "--envelope"], standalone_mode=False))
        try:
            await until(lambda: running.done() or "subscribed" in capsys.readouterr().err)
            yield set_context
        finally:
            await client.close()
            await running
    told += map(json.loads, capsys.readouterr().out.splitlines())


def call_of(command):
    """Return the call of a method with the text of a command."""
    return f"subscribe({command[1]!r})" if command[0] == "sub" else f"define(*{command[2:]!r})"


@pytest.mark.parametrize("form", ["keywords", "text", "command"])
@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.partition("\n")[0])
@conversation
async def test_an_example(example, form, monkeypatch, capsys):
    python, shell, run = (manual.blocks(example, kind)[0] for kind in ("python", "sh", "text"))
    calls = python.split("await client.")[1:]
    commands = [shlex.split(line)[1:] for line in shell.splitlines()]
    *readings, expected = run.splitlines()
    if form == "text":
        calls[-len(commands) :] = map(call_of, commands)
    now_s, told = 0, []

    def now_ns():
        return (MIDNIGHT_S + now_s) * 10**9

    async def wait_until(second):
        nonlocal now_s
        while now_s < second:
            now_s = min(second, now_s + STEP_S)
            cluster._ticker.cancel()
            cluster._tick()
            for _ in range(5):
                await asyncio.sleep(0)

    monkeypatch.setattr("cluster.testing.local_cluster.time", SimpleNamespace(time_ns=now_ns, monotonic_ns=now_ns))
    async with LocalCluster(config=PATIENT) as cluster, contextlib.AsyncExitStack() as stack:
        publishers = [await stack.enter_async_context(cluster.connect(name)) for name in "abc"]
        if form == "command":
            subscriber = by_commands(cluster, cluster.connect(), commands, told, monkeypatch, capsys)
        else:
            subscriber = by_methods(cluster.connect(), calls, told)
        async with subscriber as set_context:
            for second, publisher, attributes in events_of(readings):
                await wait_until(second)
                await (set_context if publisher is None else publishers[publisher].publish)(attributes)
            await wait_until(LAST_S)
    names, results = expected.removeprefix("out").split(":")
    assert "; ".join(shown(one, names.split()) for one in told) == results.strip()


def test_the_manual_has_every_rule_and_option() -> None:
    words = {*RULES, *(option for options in OPTIONS.values() for option in options), "ordered", "at", "late"}
    assert words <= set(re.findall(r"`(\w+)=", TEXT))
    assert len(EXAMPLES) == 14
