"""How many users log in a second at one connection point, by what they log in with.

    uv run python -m bench.logins --seconds 5

Each login is a connection of its own, on loopback and without TLS: Hello, Welcome, Goodbye. The clients run on the same
machine. `..._ms` is the processor time of the connection point for one login.

none:            in a cluster without users.
secret:          with a secret that was made by `kittiwake user add`.
password:        the first login of each of PEOPLE users with a chosen password, which is hashed.
password_again:  the later logins of these.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import struct
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from bench.common.environment import environment
from bench.common.printing import show
from bench.common.process import cpu_s, run
from cluster.users.secrets import made_secret, stored_password, stored_secret
from cluster.wire import frames
from cluster.wire.codec import decode_server_frame, encode_frame

AT_ONCE = 32
PEOPLE = 8
"""As many passwords as may wait to be checked."""
SECRET = made_secret(bytes(20))


async def login(address: tuple[str, int], hello: frames.Hello) -> str:
    """Log in and leave; return what the answer was: `Welcome`, or the code of Bye."""
    reader, writer = await asyncio.open_connection(*address)
    try:
        writer.write(encode_frame(hello))
        (size,) = struct.unpack("<I", await reader.readexactly(4))
        answer = decode_server_frame(await reader.readexactly(size))
        writer.write(encode_frame(frames.Goodbye()))
        return answer.code if isinstance(answer, frames.Bye) else type(answer).__name__
    finally:
        writer.close()


def hello(user: str, password: str, number: int) -> frames.Hello:
    """Return the Hello of a user's client."""
    return frames.Hello(frames.VERSION, f"/{number}", number, 10, user=user, password=password)


async def measured(
    address: str, pid: int, seconds: float, name: str, hellos: Iterator[frames.Hello]
) -> dict[str, float]:
    """Log in with one Hello after the other until the time is over; return the two figures of this name."""
    host, _, port = address.rpartition(":")
    used, began = cpu_s(pid), time.monotonic()
    done = 0

    async def one_after_the_other() -> None:
        nonlocal done
        for said in hellos:
            found = await login((host, int(port)), said)
            assert found == "Welcome", f"{said} got {found}"
            done += 1
            if time.monotonic() > began + seconds:
                return

    await asyncio.gather(*(one_after_the_other() for _ in range(AT_ONCE)))
    rate = done / (time.monotonic() - began)
    return {f"{name}_per_s": round(rate, 1), f"{name}_ms": round(1000 * (cpu_s(pid) - used) / done, 2)}


def write_users(path: Path) -> None:
    """Write a file with one device, and with people who have a password each."""
    password = stored_password("chosen", bytes(16))  # one hash for all, as each takes a third of a second
    lines = ["roles: {all: {publish: all, receive: all, limits: {connections: null}}}", "users:"]
    lines.append(f'  device: {{role: all, secrets: ["{stored_secret(SECRET)}"]}}')
    lines += [f'  person-{number}: {{role: all, secrets: ["{password}"]}}' for number in range(PEOPLE)]
    path.touch(mode=0o600)
    path.write_text("\n".join(lines))


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    """Run a cluster without users and one with them; return the figures."""
    from actors.launch import launch
    from cluster.config import ClientPort, Config

    figures: dict[str, Any] = {}
    write_users(Path(directory) / "users.yaml")
    numbers = count(1)
    for users in (None, str(Path(directory) / "users.yaml")):
        folder = Path(directory) / ("with" if users else "without")
        config = Config(name="logins", data_directory=str(folder), client_port=ClientPort(port=0), users=users)
        async with launch(config) as broker:
            members = (await broker.status())["members"]
            (point,) = (row for row in members if row["layer"] == "connection_point")
            figure = partial(measured, point["client_address"], point["pid"], options.seconds)
            if users is None:
                figures |= await figure("none", (hello("", "", number) for number in numbers))
                continue
            figures |= await figure("secret", (hello("device", SECRET, number) for number in numbers))
            figures |= await figure(
                "password", iter([hello(f"person-{number}", "chosen", 0) for number in range(PEOPLE)])
            )
            again = (hello(f"person-{number % PEOPLE}", "chosen", number) for number in numbers)
            figures |= await figure("password_again", again)
    return {**figures, "environment": environment()}


def main(arguments: list[str] | None = None) -> int:
    """Run from the command line."""
    parser = argparse.ArgumentParser(prog="bench.logins", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=5.0, help="for each kind of login")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-logins-") as directory, contextlib.redirect_stdout(sys.stderr):
        figures = run(measure(options, directory))
    show(figures, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
