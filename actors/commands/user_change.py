"""Edits the users file and applies the change to the running cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from actors.commands.admin_client import admin_of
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
"""How long to wait until every connection point has applied a change to the users."""
POLL_S = 0.1

Edit = Callable[[str, str], str]
"""A function from the users file's text and name to its new text. Raises KittiwakeError to cancel the change."""


def users_of(path: Path) -> UsersDocument:
    """Read the users file and print its warnings. Raises KittiwakeError if it does not exist."""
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
    """Return the text of the users file, or the template for a new file if it is missing or empty."""
    text = path.read_text(encoding="utf-8-sig") if path.exists() else ""
    return text if text.strip() else NEW_FILE


async def change(config: Config, edit: Edit, secret: str | None = None) -> None:
    """Edit the users file, send it to the cluster if it is running, and report where the change took effect.

    Args:
        secret: A new secret to print once its hash is saved.

    Raises:
        KittiwakeError: The file was not changed.
        CommandFailure: The file was changed, but not every connection point has applied it.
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
            click.echo(f"written to {path}; it takes effect when the cluster starts", err=True)
            return
        try:
            state = await admin.users(encode(document), failed="\n".join(reader.damage))
        except KittiwakeError as error:
            later = "`kittiwake up` will apply it as soon as it can"
            raise CommandFailure(f"not in force yet: {error}; {later}") from error
    await _in_force(admin, state)


async def _in_force(admin: Admin, state: dict[str, Any]) -> None:
    """Wait until all connection points have applied this version of the users. Raises CommandFailure on timeout."""
    version: int = state["version"]
    deadline = time.monotonic() + IN_FORCE_S
    trouble = ""
    while state["waiting"] or state["version"] is None or state["version"] < version:
        if time.monotonic() > deadline:
            waiting = ", ".join(name.replace("_", " ") for name in state["waiting"])
            raise CommandFailure(f"not in force yet at {waiting}{trouble}")
        await asyncio.sleep(POLL_S)
        try:
            state, trouble = await admin.users(), ""
        except KittiwakeError as error:
            trouble = f": {error}"
    count = state["connection_points"]
    click.echo(f"in force at {count} of {plural(count, 'connection point')}", err=True)


def admin_for(config: Config) -> Admin | None:
    """Return an admin client for the cluster, or None if it is not running."""
    one = running_in(config.directory, running())
    return None if one is None else admin_of(one.run)


async def open_connections(config: Config) -> int:
    """Return the number of clients connected without a login: 0 if the cluster has users or is not running."""
    admin = admin_for(config)
    if admin is None or (await admin.users())["version"]:
        return 0
    connected: int = (await admin.status())["sessions"]
    return connected
