"""Connects a command to the cluster, and reports progress if connecting is slow."""

import contextlib
import getpass
import os
from collections.abc import AsyncIterator
from typing import Any

import click

from actors.broker.startup.progress import StepProgress
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import ClientOptions
from cluster.client import Client
from cluster.client.address import whole_url
from cluster.errors import ConnectionLostError

PASSWORD_VARIABLE = "KITTIWAKE_PASSWORD"


@contextlib.asynccontextmanager
async def connected(options: ClientOptions, *, burst: bool = False, **session: Any) -> AsyncIterator[Client]:
    """Yield a connected client, prompting for a password if needed. `burst` and `session` are passed to `connect`."""
    from cluster.client import connect

    password = None  # the client then reads KITTIWAKE_PASSWORD
    if options.user is not None and not os.environ.get(PASSWORD_VARIABLE):
        password = _asked_password(options.user)
    progress = StepProgress(lambda line: click.echo(f"kittiwake: {line}", err=True))
    progress.step(f"trying to reach {whole_url(options.url)}")
    try:
        async with connect(
            options.url,
            client_id=options.client_id,
            user=options.user,
            password=password,
            ca=options.ca,
            burst=burst,
            **session,
        ) as client:
            progress.done()
            yield client
    except ConnectionLostError as error:
        if error.code == "login" and options.user is None:
            how = f"--user NAME logs in, with the password in {PASSWORD_VARIABLE} or typed at the prompt"
            raise CommandFailure(f"{error}; {how}") from error
        raise
    finally:
        progress.done()


def _asked_password(user: str) -> str:
    """Prompt for a password on the terminal, even if stdin is redirected. Raises CommandFailure without a terminal."""
    try:
        os.close(os.open("CONIN$", os.O_RDWR) if os.name == "nt" else os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError as error:
        raise CommandFailure(
            f"{PASSWORD_VARIABLE} is empty, and there is no terminal to ask for the password"
        ) from error
    return getpass.getpass(f"Password of {user}: ")
