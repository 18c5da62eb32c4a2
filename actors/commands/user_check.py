"""Tells what a user may publish and receive, with the reason."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import msgspec

from actors.commands.context import filter_in_any_context
from actors.commands.failures import CommandFailure, show_filter_error
from cluster.client.attributes import AttributePacker, Limits
from cluster.config import Config
from cluster.errors import FilterError, NotPermittedError, RejectedError
from cluster.folding.subscription import read_subscription
from cluster.language import FilterLimits, tree_of_normal
from cluster.language.printer import text_of
from cluster.users.document import User, UsersDocument
from cluster.users.permission import Permission


class Verdict(NamedTuple):
    """One answer. text: a line that begins with yes or no."""

    allowed: bool
    text: str


def verdicts(
    document: UsersDocument,
    name: str,
    user: User,
    publish: str | None,
    receive: str | None,
    filter: str | None,
    config: Config,
) -> list[Verdict]:
    """Return an answer for each question; without any, what the user may do. Raises CommandFailure for bad input."""
    permission = Permission(name, user.role, document.roles[user.role])
    found = []
    if user.disabled:
        found.append(Verdict(False, f"no: {name} is disabled"))
    if publish is not None:
        found.append(_publishes(permission, _packed(publish, "--publish", config)))
    if receive is not None:
        admits = permission.admits(_packed(receive, "--receive", config))
        found.append(Verdict(admits, "yes" if admits else f"no: receive is {permission.receives}"))
    if filter is not None:
        found.append(_subscribes(permission, filter, config))
    if publish is receive is filter is None:
        sets = document.roles[user.role].set
        written = f", with {json.dumps(sets, ensure_ascii=False)} written into it" if sets else ""
        found.append(
            Verdict(
                True, f"role:    {user.role}\npublish: {permission.publishes}{written}\nreceive: {permission.receives}"
            )
        )
    return found


def _publishes(permission: Permission, payload: bytes) -> Verdict:
    try:
        written = permission.published(payload)
    except NotPermittedError as error:
        reason = str(error)
        return Verdict(False, f"no: publish is {permission.publishes}" if "permission" in reason else f"no: {reason}")
    changed = "" if written == payload else f", as {json.dumps(msgspec.msgpack.decode(written), ensure_ascii=False)}"
    return Verdict(True, f"yes{changed}")


def _subscribes(permission: Permission, text: str, config: Config) -> Verdict:
    limits = FilterLimits(**msgspec.structs.asdict(config.filters), name_bytes=config.client_limits.name_bytes)
    try:
        wanted = filter_in_any_context(read_subscription(text, limits)[0], limits)
    except FilterError as error:
        raise CommandFailure(show_filter_error(text, error)) from error
    try:
        form = permission.joined(wanted.tree, limits)
    except FilterError as error:
        return Verdict(False, f"no: {error}")
    tree = tree_of_normal(form)
    return Verdict(True, f"yes: {'everything' if tree is None else text_of(tree)}")


def _packed(text: str, option: str, config: Config) -> bytes:
    """Return a reading as the client would send it. Raises CommandFailure."""
    try:
        attributes: Any = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise CommandFailure(f"{option}: not JSON: {error}") from error
    if not isinstance(attributes, dict):
        raise CommandFailure(f'{option}: not a JSON object such as {{"no2": 40}}')
    limits = config.client_limits
    try:
        return AttributePacker(Limits(attributes=limits.attributes, string_bytes=limits.string_bytes)).pack(attributes)
    except RejectedError as error:
        raise CommandFailure(f"{option}: {error.reason}") from error
