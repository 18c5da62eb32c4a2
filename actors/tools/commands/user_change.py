"""Edits the users, in their file or in the store, and applies the change to the running cluster."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from actors.broker.clients.admin_client import admin_of, open_admin
from actors.broker.startup.run_files import running
from actors.broker.startup.run_record import DEAD_S, has_coordinator, read_record
from actors.broker.storage.lease import read_lease
from actors.broker.storage.listed_users import ListedUsers, in_force
from actors.broker.storage.shared_store import open_store
from actors.broker.storage.stored_users import (
    SOURCE,
    WEB_SECRET,
    StoredUsers,
    adopt_local_users,
    change_users,
    listed_by,
    users_reader,
)
from actors.broker.storage.users_file import UsersReader, locked, write_users
from actors.tools.commands.choosing import running_in
from actors.tools.commands.failures import CommandFailure
from cluster.admin import Admin
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.quantities import plural
from cluster.users.document import UsersDocument, encode, users_from
from cluster.users.editing import NEW_FILE
from cluster.users.missing import follow, record
from cluster.users.named_files import NamedFiles
from cluster.users.names import INTERNAL_USER
from cluster.users.permission import attribute_warnings, role_warnings

IN_FORCE_S = 30.0
"""How long to wait until every connection point has applied a change to the users."""
POLL_S = 0.1

type Edit = Callable[[str, str], str]
"""A function from the users file's text and name to its new text. Raises KittiwakeError to cancel the change."""


def users_of(config: Config, *, with_missing: bool = False) -> UsersDocument:
    """Read the cluster's users and print their warnings. Raises KittiwakeError if there are none."""
    reader = users_reader(config)
    if not reader.exists:
        raise KittiwakeError(f"there are no users; `kittiwake user add NAME --role ROLE` makes {reader.name}")
    document = reader.read()
    _warn(reader.damage, document)
    return in_force(listed_by(config, reader), document) if with_missing else document


def parse_users(text: str, source: str) -> UsersDocument:
    """Parse the text of a users file without reading the files that it refers to. Raises ConfigError."""
    return users_from(text.encode(), source, Path(), NamedFiles(is_strict=False, reads_files=False))


def _warn(damage: list[str], document: UsersDocument) -> None:
    for warning in (*damage, *role_warnings(document.roles), *attribute_warnings(document)):
        click.echo(f"warning: {warning}", err=True)


def or_template(text: str) -> str:
    """Return the text of a users file, or the template for a new file if the text is empty."""
    return text if text.strip() else NEW_FILE


def adopt_users_file(config: Config) -> None:
    """With a store, copy this machine's users file to the store if that has no users, or warn if they differ."""
    if config.store.url is not None:
        with open_store(config) as store:
            adopt_local_users(store, config, lambda line: click.echo(f"kittiwake: {line}", err=True))


async def change(
    config: Config, edit: Edit, secret: str | None = None, user: str | None = None, removed: str | None = None
) -> None:
    """Edit the users, send them to the cluster if it is running, and report where the change took effect.

    Args:
        secret: A new secret to print once its hash is saved.
        user: The user that `secret` belongs to.
        removed: The user whose data are to be deleted at once, instead of after a day.

    Raises:
        KittiwakeError: The users were not changed.
        CommandFailure: The users were changed, but not every connection point has applied the change.
    """
    if config.store.url is None:
        await _change_file(config, edit, secret, removed)
        return

    def edited(stored: StoredUsers) -> StoredUsers:
        return replace(stored, text=edit(or_template(stored.text), SOURCE))

    await change_stored(config, edited, secret, user, removed)


async def change_stored(
    config: Config,
    edit: Callable[[StoredUsers], StoredUsers],
    secret: str | None = None,
    user: str | None = None,
    removed: str | None = None,
) -> None:
    """Edit the users in the store, and send them to the cluster if it is running. `change` describes the arguments."""

    warnings: list[str] = []

    def validated(before: StoredUsers) -> StoredUsers:
        after = edit(before)
        document, now_ms = after.parse()[0], time.time_ns() // 1_000_000
        listed = dict(before.listed)
        if before.revision and not listed:  # an earlier release, or a start, has stored them
            with contextlib.suppress(ConfigError):
                listed = follow({}, before.parse()[0], now_ms)[0]
        after = replace(after, listed=before.listed)
        if after == before and removed is None:
            return before
        listed, _, warnings[:] = record(listed, document, now_ms, removed)
        return replace(after, listed=listed)

    admin = admin_for(config)
    with open_store(config) as store:
        from actors.broker.storage.postgres import FORMAT
        from actors.broker.storage.postgres_upgrade import store_release

        # An older release may be unable to read the users that this one writes.
        if (found := store.postgres.stored_format()) < FORMAT and await has_coordinator(store, DEAD_S):
            advice = f"change users with {store_release(found)}, or stop it first"
            raise KittiwakeError(f"the cluster runs an older release; {advice}")
        stored = change_users(store, validated)
        is_elsewhere = admin is None and bool(read_lease(store.postgres).run)
        _show(secret)
        if secret is not None and user is not None and user == config.web.user:
            store.documents.put(WEB_SECRET, secret.encode())
    document, damage = stored.parse()
    _warn([*damage, *warnings], document)
    document = in_force(stored.listed, document)
    if admin is None:
        elsewhere = ", or within seconds if it runs on another machine" * is_elsewhere
        click.echo(f"written to the store; it takes effect when the cluster starts{elsewhere}", err=True)
        return
    try:
        state = await admin.users(encode(document), failed="\n".join(damage), revision=stored.revision)
    except KittiwakeError as error:
        raise CommandFailure(f"not in force yet: {error}; the next coordinator reads it from the store") from error
    await _in_force(admin, state)


async def _change_file(config: Config, edit: Edit, secret: str | None, removed: str | None) -> None:
    path = config.users_file
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    admin = admin_for(config)
    async with locked(path):
        reader = UsersReader(path)
        after = edit(or_template(reader.text()), str(path))
        document = await asyncio.to_thread(reader.read, after)
        users, warnings = ListedUsers(config).update(document, removed)  # first, for those who watch the file
        write_users(path, after)
        reader.save()
        _warn([*reader.damage, *warnings], document)
        _show(secret)
        if admin is None:
            click.echo(f"written to {path}; it takes effect when the cluster starts", err=True)
            return
        try:
            state = await admin.users(encode(users), failed="\n".join(reader.damage))
        except KittiwakeError as error:
            later = "`kittiwake up` will apply it as soon as it can"
            raise CommandFailure(f"not in force yet: {error}; {later}") from error
    await _in_force(admin, state)


def _show(secret: str | None) -> None:
    if secret is not None:
        what = "the secrets, which are" if "\n" in secret else "the secret, which is"
        click.echo(f"{what} not shown again{':' if sys.stdout.isatty() else ', went to standard output'}", err=True)
        click.echo(secret)


async def _in_force(admin: Admin, state: dict[str, Any]) -> None:
    """Wait until all connection points have applied this version of the users. Raises CommandFailure on timeout."""
    for warning in state.get("condition_warnings", ()):
        click.echo(f"warning: {warning}", err=True)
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
    if config.is_detached:
        with open_store(config) as store:
            is_running = read_record(store) is not None
        return open_admin(config) if is_running else None
    clusters = running()
    one = running_in(config.directory, clusters)
    if one is None and config.store.url is not None:  # the store and the name identify it, whatever the directory
        one = next((one for one in clusters if (one.run.name, one.config.store) == (config.name, config.store)), None)
    return None if one is None else admin_of(one.run, config=one.config)


async def open_connections(config: Config) -> int:
    """Return the number of clients connected without a login: 0 if the cluster has users or is not running."""
    admin = admin_for(config)
    if admin is None or (await admin.users())["version"]:
        return 0
    connected: int = (await admin.status())["sessions"]
    # The cluster's own clients, such as an uplink, reconnect with their login.
    internal = (await admin.clients(f"{INTERNAL_USER}/"))["clients"] if connected else []
    return max(connected - sum(1 for one in internal if one["connected"]), 0)
