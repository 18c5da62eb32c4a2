"""Checks and explains what a user may publish and receive, for `kittiwake user check`."""

import json
from typing import Any, NamedTuple

import msgspec

from actors.tools.commands import user_change
from actors.tools.commands.context import filter_in_any_context
from actors.tools.commands.failures import CommandFailure, show_filter_error
from actors.tools.commands.running import run
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.config import Config
from cluster.connection_point.mqtt.payload_rules import topic_reader
from cluster.errors import FilterError, NotPermittedError, RejectedError
from cluster.language import tree_of_normal
from cluster.language.counterexample import counterexample
from cluster.language.inputs import conjunctions_naming
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.printer import text_of
from cluster.messages import Definition
from cluster.rules.subscription import read_subscription
from cluster.users.document import BAN, User, UsersDocument
from cluster.users.permission import Permission, permission_in
from cluster.users.result_grants import asked_names
from cluster.users.template import CLIENT
from cluster.wire.results import NAME_ATTRIBUTE


class PermissionCheck(NamedTuple):
    """The result of one permission check, with its explanation."""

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
    client: str = "",
) -> list[PermissionCheck]:
    """Run each requested permission check, or describe the user's role if none is requested.

    Raises:
        CommandFailure: A reading or the filter is invalid.
    """
    checks = [PermissionCheck(False, f"no: {name} is disabled")] if user.disabled else []
    if user == BAN:
        return checks
    permission = permission_in(document, name, user.role, client or CLIENT)
    if publish is not None:
        checks.append(_publishes(permission, _packed(publish, "--publish", config), config))
    if receive is not None:
        admits = permission.admits(_packed(receive, "--receive", config))
        checks.append(PermissionCheck(admits, "yes" if admits else f"no: receive is {permission.receives}"))
    if filter is not None:
        checks.append(_subscribes(permission, filter, config))
    if publish is receive is filter is None:
        sets = permission.set_values
        written = f", with {json.dumps(sets, ensure_ascii=False)} written into it" if sets else ""
        summary = f"role:    {user.role}\npublish: {permission.publishes}{written}\nreceive: {permission.receives}"
        checks.append(PermissionCheck(True, summary))
    return checks


def _publishes(permission: Permission, payload: bytes, config: Config) -> PermissionCheck:
    try:
        written = permission.published(payload, topic_reader(config))
    except NotPermittedError as error:
        reason = f"publish is {permission.publishes}" if "permission" in str(error) else str(error)
        return PermissionCheck(False, f"no: {reason}")
    changed = "" if written == payload else f", as {json.dumps(msgspec.msgpack.decode(written), ensure_ascii=False)}"
    return PermissionCheck(True, f"yes{changed}")


def _subscribes(permission: Permission, text: str, config: Config) -> PermissionCheck:
    limits = config.filter_limits
    try:
        requested = filter_in_any_context(read_subscription(text, limits)[0], limits)
    except FilterError as error:
        raise CommandFailure(show_filter_error(text, error)) from error
    try:
        permitted = permission.joined(requested.tree, limits)
    except FilterError as error:
        return PermissionCheck(False, f"no: {error}")
    tree = tree_of_normal(permitted)
    answer = f"yes: {'everything' if tree is None else text_of(tree)}"
    if counterexample(permitted, requested.normal_form) is not None:
        answer += f"\nnote: the role narrows this filter, because receive is {permission.receives}"
    if permission.unrestricted_receive or NAME_ATTRIBUTE not in requested.attributes:
        return PermissionCheck(True, answer)
    # The filter asks for the results of conditions, which the role may withhold.
    conditions = run(lambda _: _conditions(config))
    warning = permission.results.warning(requested.normal_form, conditions)
    if not warning:
        return PermissionCheck(True, answer)
    withheld = {name for name, one in conditions.items() if not permission.results.covers(one)}
    asking = conjunctions_naming(requested.normal_form, NAME_ATTRIBUTE)
    # The answer is no if the filter asks for nothing but results, and all of those are withheld.
    if asking == requested.normal_form and withheld.issuperset(asked_names(asking) or conditions):
        return PermissionCheck(False, f"no: {warning}")
    return PermissionCheck(True, f"{answer}\nwarning: {warning}")


async def _conditions(config: Config) -> dict[str, Definition]:
    """Return the named rules (conditions) of the running cluster, or else those of the configuration."""
    admin = user_change.admin_for(config)
    if admin is None:
        return {name: config.definition(name) for name in config.conditions}
    found = {}
    for one in await admin.conditions():
        if one["kind"] != "shared":
            filter, rule = read_subscription(one["text"], WIDEST_LIMITS)
            found[one["name"]] = Definition(one["name"], filter, str(rule), tuple(one["of"]), receives=one["receives"])
    return found


def _packed(text: str, option: str, config: Config) -> bytes:
    """Parse a JSON reading and encode it as the client would. Raises CommandFailure if it is invalid."""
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
