"""`kittiwake top`: polls the cluster, draws the screen and reads keys. `top_view.py` lays out the screen.

It uses plain escape codes: a terminal library would only provide column padding, and a list of lines is easy to test.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, TextIO

import click

from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from actors.tools.commands.top_view import TopView, screen
from cluster.errors import KittiwakeError

if TYPE_CHECKING:
    from cluster.admin import Admin

KEYS_TO_QUIT = (b"q", b"Q")
TAKE_SCREEN, GIVE_SCREEN = "\x1b[?1049h\x1b[?25l", "\x1b[?25h\x1b[?1049l"  # the alternate screen, without a cursor
HOME, TO_LINE_END, TO_SCREEN_END = "\x1b[H", "\x1b[K", "\x1b[J"
OPERATIONS, DECISIONS = 4, 3  # how many of the latest are shown


@click.command(short_help="Watch a running cluster.")
@cluster_option
@click.option("--once", is_flag=True, help="Print one snapshot and exit.")
@click.option(
    "--interval",
    "interval_s",
    type=DurationType(least=0.2),
    default=1.0,
    show_default=True,
    metavar="DURATION",
    help="Time between refreshes.",
)
@json_option
def top(config_path: str | None, once: bool, interval_s: float, as_json: bool) -> None:
    """Watch the cluster on this machine: layers, slices, rates, latency, backlog, and recent scaling decisions.

    Rates and latencies cover the interval between a slice's last two reports to the coordinator. In CLIENTS,
    `+N fwd` counts the clients that a connection point forwards to their sessions at another one.

    Press q or Ctrl-C to quit. With --json, one JSON line is printed per refresh. If stdout is not a terminal, --json or
    --once is required.

    \b
    kittiwake top
    kittiwake top --once
    kittiwake top --json | jq .status.measures.notification_delay_ms.p99
    """
    config = chosen_config(config_path)
    if not (once or as_json or sys.stdout.isatty()):
        raise click.UsageError("stdout is not a terminal: use --once or --json")

    async def work() -> None:
        from actors.broker.clients.admin_client import open_admin

        admin = open_admin(config)
        if once or as_json:
            await _print(admin, once, as_json, interval_s)
        else:
            await Live(admin, sys.stdin, sys.stdout).run(interval_s)

    try:
        run(lambda _: work())
    except Interrupted as interrupted:
        if once or interrupted.number != signal.SIGINT:
            raise


async def snapshot(admin: Admin) -> TopView:
    """Fetch the status, recent operations and autoscaler decisions. Raises KittiwakeError if there is no response."""
    status = await admin.status()
    operations = (await admin.transitions())[-OPERATIONS:]
    try:
        decisions = (await admin.autoscaler("explain", count=DECISIONS))["decisions"]
    except KittiwakeError:
        decisions = []  # the cluster has no autoscaler
    return TopView(datetime.now(), status, operations, decisions)


def document(view: TopView) -> dict[str, Any]:
    return {
        "at": view.at.astimezone().isoformat(timespec="milliseconds"),
        "status": view.status,
        "operations": list(view.operations),
        "decisions": list(view.decisions),
    }


async def _print(admin: Admin, once: bool, as_json: bool, interval_s: float) -> None:
    while True:
        view = await snapshot(admin)
        if as_json:
            click.echo(json.dumps(document(view)))
        else:
            size = shutil.get_terminal_size()
            color = sys.stdout.isatty()
            height = sys.maxsize if not color else size.lines
            click.echo("\n".join(screen(view, size.columns, height, color=color)))
        if once:
            return
        await asyncio.sleep(interval_s)


class Live:
    """The interactive `top` screen. Reads key presses from `keys` and draws to `out`."""

    def __init__(self, admin: Admin, keys: TextIO, out: TextIO) -> None:
        self._admin = admin
        self._keys = keys
        self._out = out
        self._view: TopView | None = None
        self._ended = asyncio.Event()

    async def run(self, interval_s: float) -> None:
        view = await snapshot(self._admin)  # fail before switching screens if the cluster does not respond
        loop = asyncio.get_running_loop()
        with _raw(self._keys), _taken(self._out):
            loop.add_signal_handler(signal.SIGWINCH, self._draw)
            loop.add_reader(self._keys.fileno(), self._read)
            try:
                self._show(view)
                while not self._ended.is_set():
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(interval_s):
                            await self._ended.wait()
                    if not self._ended.is_set():
                        await self._refresh()
            finally:
                loop.remove_reader(self._keys.fileno())
                loop.remove_signal_handler(signal.SIGWINCH)

    async def _refresh(self) -> None:
        assert self._view is not None, "there was a first look"
        try:
            self._show(await snapshot(self._admin))
        except KittiwakeError as error:
            self._show(replace(self._view, trouble=f"as of {self._view.at:%H:%M:%S}: {error}"))

    def _show(self, view: TopView) -> None:
        self._view = view
        self._draw()

    def _draw(self) -> None:
        if self._view is None:
            return
        columns, lines = os.get_terminal_size(self._out.fileno())
        rows = screen(self._view, columns, lines, color=True)
        # Clear each line before writing it: clearing after a full-width line would erase its last character.
        text = "\r\n".join(TO_LINE_END + row for row in rows)
        self._out.write(HOME + text + TO_SCREEN_END)
        self._out.flush()

    def _read(self) -> None:
        typed = os.read(self._keys.fileno(), 64)
        if not typed or any(key in typed for key in KEYS_TO_QUIT):
            self._ended.set()


@contextlib.contextmanager
def _raw(keys: TextIO) -> Iterator[None]:
    """Read keys unbuffered and without echo, if the input is a terminal. Ctrl-C still raises SIGINT."""
    import termios
    import tty

    if not keys.isatty():
        yield
        return
    before = termios.tcgetattr(keys)
    try:
        tty.setcbreak(keys)
        yield
    finally:
        termios.tcsetattr(keys, termios.TCSADRAIN, before)


@contextlib.contextmanager
def _taken(out: TextIO) -> Iterator[None]:
    """Switch to the terminal's alternate screen, and switch back on exit."""
    out.write(TAKE_SCREEN)
    try:
        yield
    finally:
        out.write(GIVE_SCREEN)
        out.flush()
