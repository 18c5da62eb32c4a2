"""`kittiwake user list`: lists the users and, if the cluster is running, their resource usage."""

import asyncio
import json

import click
import msgspec

from actors.broker.monitoring.text_table import table
from actors.broker.storage.stored_users import users_reader
from actors.tools.commands.running import run
from actors.tools.commands.user_change import admin_for, users_of
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.users.document import GUESTS, User
from cluster.users.editing import flow_yaml
from cluster.users.missing import ALL_GUESTS, is_banned, kept_until
from cluster.users.names import INTERNAL_USER
from cluster.users.secrets import parse_secret
from cluster.users.usage import Usage

MEASURE_S = 1.1
"""Usage is sampled twice, this many seconds apart, because measuring a rate takes at least one second."""
USAGE_COLUMNS = ("CONNECTIONS", "SUBSCRIPTIONS", "FILTER BYTES", "PUBLISHES/S", "RECEIVES/S", "HELD BY")
METHODS = {
    "secret": "a secret",
    "password": "a password",
    "weak_password": "a weak password",
    "mosquitto_password": "a Mosquitto password",
    "anonymous": "nothing (anonymous)",
    "certificate": "the certificate of {name}",
    "token": "a token",
    "token_or_directory": "a token or the directory",
    "internal": "the cluster's own secret",
}
"""The table's text for each login method of the JSON output."""


def show_users(config: Config, *, as_json: bool) -> None:
    """Print a row for each listed or missing user, and for each token or directory user with a session."""
    users = {
        ALL_GUESTS if name == GUESTS else name: one for name, one in users_of(config, with_missing=True).users.items()
    }
    usage = run(lambda _: _measured(config))
    if as_json:  # scripts take a name in this list for a user who exists, or who still holds something
        users = {
            name: one for name, one in users.items() if not kept_until(one) or is_banned(one) or name in (usage or ())
        }
    rows: list[tuple[str, ...]] = [("NAME", "ROLE", "LOGS IN BY", *(() if usage is None else USAGE_COLUMNS))]
    documents: list[dict[str, object]] = []
    for name in dict.fromkeys([*users, *(usage or ())]):
        user = users.get(name)
        unlisted = "internal" if name == INTERNAL_USER else "token_or_directory"
        rows.append((name, user.role, _logs_in_by(user)) if user else (name, "", METHODS[unlisted]))
        documents.append({"name": name, "role": user.role if user else None, "disabled": bool(user and user.disabled)})
        documents[-1]["logins"] = _logins(user) if user else [{"method": unlisted}]
        documents[-1]["listeners"] = user.listeners if user else ()
        if until := kept_until(user):
            documents[-1]["kept_until"] = until
        elif user is not None and user.attributes:
            documents[-1]["attributes"] = user.attributes
        if usage is not None:
            used = usage.get(name, Usage())
            rows[-1] += _cells(used)
            documents[-1] |= msgspec.to_builtins(used, order="deterministic")
    if any("attributes" in entry for entry in documents):
        cells = (flow_yaml(entry["attributes"])[1:-1] if "attributes" in entry else "" for entry in documents)
        rows = [(*row, cell) for row, cell in zip(rows, ["ATTRIBUTES", *cells], strict=True)]
    if not as_json:
        click.echo(f"{users_reader(config).name}:", err=True)
    click.echo(json.dumps(documents, indent=2) if as_json else table(rows))


async def _measured(config: Config) -> dict[str, Usage] | None:
    """Return the resource usage of each user with a session, or None if the cluster is unreachable."""
    admin = admin_for(config)
    if admin is None:
        return None
    try:
        usage = await admin.usage()
        if usage["users"]:
            await asyncio.sleep(MEASURE_S)
            usage = await admin.usage()
    except KittiwakeError as error:
        click.echo(f"the users' rates are not known: {error}", err=True)
        return None
    if usage["missing"]:
        click.echo(f"without the clients of {', '.join(usage['missing'])}, which cannot be asked", err=True)
    return msgspec.convert(usage["users"], dict[str, Usage])


def _cells(usage: Usage) -> tuple[str, ...]:
    numbers = (
        usage.connections,
        usage.subscriptions,
        usage.filter_bytes,
        usage.publications_per_s,
        usage.notifications_per_s,
    )
    return (*(f"{number:,.0f}" for number in numbers), ", ".join(sorted(usage.held_by)))


def _logins(user: User) -> list[dict[str, str]]:
    logins = []
    for text in user.secrets:
        secret, until = parse_secret(text), text.partition(" until ")[2]
        method = "password" if secret.iterations is None else "mosquitto_password"
        # Generated secrets have no salt.
        method = "weak_password" if secret.is_weak else method if secret.salt else "secret"
        logins.append({"method": method} | ({"until": until} if until else {}))
    if user.anonymous:
        logins.append({"method": "anonymous"})
    if user.certificate:
        logins.append({"method": "certificate", "name": user.certificate})
    return logins or ([{"method": "token"}] if user.role else [])


def _logs_in_by(user: User) -> str:
    if not user.role:
        missing = [f"missing; data kept until {until}"] if (until := kept_until(user)) else []
        return f"nothing ({'; '.join(['banned'] * is_banned(user) + missing)})"
    methods = (
        METHODS[login["method"]].format_map(login) + (f" until {login['until']}" if "until" in login else "")
        for login in _logins(user)
    )
    where = f" on {', '.join(user.listeners)}" if user.listeners else ""
    return ("disabled: " if user.disabled else "") + ", ".join(methods) + where
