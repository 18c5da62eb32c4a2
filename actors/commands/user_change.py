"""Changes the file with the users, and brings the change into force where the cluster runs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from actors.commands.asking import admin_of
from actors.commands.choosing import running_in
from actors.commands.failures import CommandFailure
from actors.commands.options import plural
from actors.startup.run_files import running
from actors.storage.users_file import UsersReader, locked, write_users
from cluster.admin import Admin
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.users.document import UsersDocument, encode
from cluster.users.editing import NEW_FILE
from cluster.users.permission import role_warnings

IN_FORCE_S = 30.0
"""How long to wait until a change holds everywhere."""
LOOK_S = 0.1

Edit = Callable[[str, str], str]
"""The file's text and its name, for errors -> the text after the change. Raises KittiwakeError."""


def users_of(path: Path) -> UsersDocument:
    """Return who the users are. Raises KittiwakeError if there are none."""
    if not path.exists():
        raise KittiwakeError(f"there are no users; `kittiwake user add NAME --role ROLE` makes {path}")
    reader = UsersReader(path)
    document = reader.read()
    _warn(reader, document)
    return document


def _warn(reader: UsersReader, document: UsersDocument) -> None:
    for warning in (*reader.damage, *role_warnings(document.roles)):
        click.echo(f"warning: {warning}", err=True)


def read_text(path: Path) -> str:
    """Return what the file says, or what a new one would."""
    text = path.read_text(encoding="utf-8-sig") if path.exists() else ""
    return text if text.strip() else NEW_FILE


async def change(config: Config, edit: Edit, secret: str | None = None) -> None:
    """Change the file, and say where the change is in force.

    secret: a new one, which is printed once the file has what is kept of it.
    Raises: KittiwakeError if nothing was changed; CommandFailure if the change is not in force everywhere.
    """
    path = config.users_file
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    admin = admin_for(config)
    async with locked(path):
        after = edit(read_text(path), str(path))
        reader = UsersReader(path)
        document = await asyncio.to_thread(reader.read, after)
        write_users(path, after)
        reader.save()
        _warn(reader, document)
        if secret is not None:
            click.echo("the secret, which is not shown again:", err=True)
            click.echo(secret)
        if admin is None:
            click.echo(f"written to {path}; it holds when the cluster starts", err=True)
            return
        try:
            state = await admin.users(encode(document), failed="\n".join(reader.damage))
        except KittiwakeError as error:
            later = "`kittiwake up` hands it over as soon as it can"
            raise CommandFailure(f"not in force yet: {error}; {later}") from error
    await _in_force(admin, state)


async def _in_force(admin: Admin, state: dict[str, Any]) -> None:
    """Return when the version of this state holds at all connection points. Raises CommandFailure if it takes long."""
    version: int = state["version"]
    deadline = time.monotonic() + IN_FORCE_S
    trouble = ""
    while state["waiting"] or state["version"] is None or state["version"] < version:
        if time.monotonic() > deadline:
            waiting = ", ".join(name.replace("_", " ") for name in state["waiting"])
            raise CommandFailure(f"not in force yet at {waiting}{trouble}")
        await asyncio.sleep(LOOK_S)
        try:
            state, trouble = await admin.users(), ""
        except KittiwakeError as error:
            trouble = f": {error}"
    count = state["connection_points"]
    click.echo(f"in force at {count} of {plural(count, 'connection point')}", err=True)


def admin_for(config: Config) -> Admin | None:
    """Return whom to tell of changes; None if the cluster does not run."""
    one = running_in(config.directory, running())
    return None if one is None else admin_of(one.run)


async def open_connections(config: Config) -> int:
    """Return how many clients are connected to a cluster without users; 0 if it has users, or does not run."""
    admin = admin_for(config)
    if admin is None or (await admin.users())["version"]:
        return 0
    connected: int = (await admin.status())["sessions"]
    return connected
