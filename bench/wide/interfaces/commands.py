"""Times commands and the start of a broker. A command's CPU time is reported as the client's CPU time."""

import asyncio
import contextlib
import json
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from bench.common.brokers import inside, kittiwake_of
from bench.wide.case import Place, Server, Setup, Trial, WrongResultError
from bench.wide.inputs import readings
from bench.wide.interfaces.sdk import ALL, client_of, expect_readings, take


async def _output(trial: Trial, *words: str) -> str:
    """Run Python with these arguments in the checkout, and return what it prints."""
    checkout = trial.server.place.checkout
    python = kittiwake_of(checkout)[0]
    process = await asyncio.create_subprocess_exec(
        python, *words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **inside(checkout)
    )
    printed = (await process.communicate())[0].decode()
    if process.returncode:
        raise WrongResultError(f"{' '.join(words)} has ended with status {process.returncode}: {printed}")
    return printed


def _command(trial: Trial, line: str, **names: object) -> list[str]:
    server = trial.server
    names |= {"config": server.place.folder / "config.yaml", "url": server.url}
    return [*kittiwake_of(server.place.checkout)[1:], *(word.format(**names) for word in line.split())]


async def _timed(trial: Trial, words: list[str]) -> str:
    (printed,) = await trial.one_at_a_time(lambda words: _output(trial, *words), [words])
    return printed


async def command(trial: Trial, line: str, prints: str = "") -> None:
    """A command runs, succeeds, and prints a certain text."""
    if prints not in (printed := await _timed(trial, _command(trial, line))):
        raise WrongResultError(f"kittiwake {line} did not print {prints!r}, but {printed!r}")


async def python(trial: Trial, program: str) -> None:
    """Time `python -c` with a one-line program."""
    await _timed(trial, ["-c", program])


async def publish(trial: Trial) -> None:
    """`kittiwake pub` publishes a reading."""
    subscription, sent = await (await client_of(trial)).subscribe(ALL), readings(trial.rng, 1)
    await _timed(trial, [*_command(trial, "pub --url {url}"), json.dumps(sent[0])])
    expect_readings(await take(subscription, 1), sent)


async def back_up(trial: Trial, *, measures_restore: bool = False) -> None:
    """`kittiwake backup` saves the stored past, and `kittiwake restore` verifies and restores it."""
    folder = Path(trial.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-backup-")))
    backup = _command(trial, "backup {folder}/backup.zip --config {config}", folder=folder)
    restore = _command(trial, "restore {folder}/backup.zip --directory {folder}/restored", folder=folder)
    if measures_restore:
        await _output(trial, *backup)
        await _timed(trial, restore)
    else:
        await _timed(trial, backup)
        await _output(trial, *restore)


@contextlib.asynccontextmanager
async def _no_server(place: Place) -> AsyncIterator[Server]:
    yield Server(place, [])


NO_SERVER = Setup("none", _no_server)


async def start(trial: Trial, broker: Callable[[Place], contextlib.AbstractAsyncContextManager[Server]]) -> None:
    """A broker starts on a new data directory, until a subscriber has received a reading."""
    folder = Path(trial.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-start-")))
    async with trial.measuring(1):
        began_s = time.monotonic()
        trial.server = await trial.enter(broker(trial.server.place._replace(folder=folder)))
        client = await client_of(trial)
        subscription = await client.subscribe(ALL)
        await client.publish({"n": 0})
        expect_readings(await take(subscription, 1), [{"n": 0}])
        trial.latencies_s.append(time.monotonic() - began_s)
