"""`kittiwake user`: manages users, their roles and their secrets."""

import difflib
import gc
import secrets
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path

import click
from msgspec.structs import replace

from actors.broker.startup.run_files import running
from actors.broker.storage.stored_users import listed_by, users_in_force, users_reader
from actors.tools.commands.choosing import chosen_config, running_in
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.filter_argument import expand_area_files
from actors.tools.commands.options import cluster_option, completing, json_option
from actors.tools.commands.running import run
from actors.tools.commands.table_options import table_options
from actors.tools.commands.user_change import (
    Edit,
    adopt_users_file,
    change,
    open_connections,
    or_template,
    parse_users,
    users_of,
)
from actors.tools.commands.user_check import verdicts
from actors.tools.commands.user_export import apply, export
from actors.tools.commands.user_import import PASSWORD_CHARACTERS, UserImport, made_id
from actors.tools.commands.user_list import show_users
from actors.tools.commands.user_table import read_user_table
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.helpers.quantities import plural
from cluster.helpers.text_files import decode_text
from cluster.readings import TableOptions
from cluster.users.document import BAN, User, UsersDocument, attribute_error, attribute_value
from cluster.users.editing import NEW_FILE, names_in, with_user, without_user
from cluster.users.missing import missing_in
from cluster.users.names import user_name_error
from cluster.users.secrets import (
    MADE_BYTES,
    SALT_BYTES,
    StoredSecret,
    made_secret,
    parse_secret,
    stored_password,
    stored_secret,
)
from cluster.users.template import AttributeValue

FOREVER_S = 100 * 365 * 86_400
UNLISTED = (
    "warning: a token, the hook or a certificate can admit a user who is not listed; `kittiwake user disable` bans a "
    "name, and `kittiwake clients delete --prefix {}/` deletes its sessions"
)
REMAINS = (
    "the retained messages, dead letters and stored readings of {} stay, also in the lake, the map's history and "
    'backups; see "Erase a customer" in the manual'
)

password_option = click.option(
    "--password",
    "asks",
    is_flag=True,
    help="Prompt for a password, or read it from piped stdin. Default: generate and print a secret.",
)
weak_option = click.option(
    "--weak",
    is_flag=True,
    help=f"With --password: accept fewer than {PASSWORD_CHARACTERS} characters, for a device whose firmware fixes the "
    "password. `kittiwake up` names such users.",
)
yes_option = click.option(
    "--yes", is_flag=True, help="For the first user: do not ask on a terminal before disconnecting anonymous clients."
)


@completing
def _roles(ctx: click.Context) -> list[str]:
    try:
        reader = users_reader(chosen_config(ctx.params.get("config_path"), surely=False))
        return names_in(or_template(reader.text()), reader.name)[0]
    except KittiwakeError, OSError, UnicodeError, click.ClickException:  # the command itself will report it
        return []


def _attributes(_context: click.Context, _option: click.Parameter, pairs: tuple[str, ...]) -> dict[str, AttributeValue]:
    """Parse NAME=VALUE arguments. A value in double quotes is text, even if it looks like a number."""
    found = {}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        found[name] = text[1:-1] if len(text) > 1 and text[0] == text[-1] == '"' else attribute_value(text)
        if reason := attribute_error(name, text or "removed") if equals else "expected NAME=VALUE":
            raise click.BadParameter(f"{pair!r}: {reason}")
    return found


@click.group(short_help="Manage users and their roles.")
@click.pass_context
def user(ctx: click.Context) -> None:
    """Manage the users of a cluster. Roles are defined in users.yaml, whose path `kittiwake user list` prints.

    With `store.url`, the users are in the store: edit roles with `kittiwake user export` and `kittiwake user apply`.

    Changes take effect immediately, even for connected clients. A cluster without users allows every client to do
    everything. Once it has a user, every client must log in.

    \b
    kittiwake user add importer --role publisher
    kittiwake user list
    """
    gc.disable()  # parses a file of 10,000 users four times as fast, and the command is short-lived
    ctx.call_on_close(gc.enable)


user.add_command(export)
user.add_command(apply)


@user.command(short_help="Add a user, and print the secret.")
@click.argument("name")
@click.option("--role", metavar="ROLE", shell_complete=_roles, help="The user's role, as defined in users.yaml.")
@password_option
@weak_option
@click.option(
    "--certificate", metavar="HOST", help="Log in with a client certificate for this name instead of a secret."
)
@click.option("--anonymous", is_flag=True, help="Treat all clients that connect without a user name as this user.")
@click.option(
    "--listener",
    "listeners",
    metavar="NAME",
    multiple=True,
    help="Allow the user only on this listener: one of mqtt.listeners, mqtt (mqtt.port), sdk or http. Repeatable.",
)
@click.option(
    "--attribute",
    "attributes",
    metavar="NAME=VALUE",
    multiple=True,
    callback=_attributes,
    help="An attribute for the role's {user.NAME} placeholders. Repeatable.",
)
@yes_option
@cluster_option
def add(
    name: str,
    role: str | None,
    asks: bool,
    weak: bool,
    certificate: str | None,
    anonymous: bool,
    listeners: tuple[str, ...],
    attributes: dict[str, AttributeValue],
    yes: bool,
    config_path: str | None,
) -> None:
    """Add a user and print the generated secret to stdout. The secret cannot be shown again.

    Adding the first user creates users.yaml with the roles operator (all permissions), publisher, subscriber, edge
    and link.

    \b
    kittiwake user add importer --role publisher
    kittiwake user add maria --role operator --password
    kittiwake user add guest --role subscriber --anonymous
    """
    if asks and certificate is not None:
        raise click.UsageError("--password and --certificate exclude each other")
    if anonymous and (asks or certificate is not None):
        raise click.UsageError("an --anonymous user has neither --password nor --certificate")
    config = _config(config_path)
    reader = users_reader(config)
    path, before = reader.name, or_template(reader.text())
    is_new = before == NEW_FILE

    def check(text: str, source: str) -> None:
        roles, users = names_in(text, source)
        if name in users:
            raise CommandFailure(f"{name} is a user already; `kittiwake user rotate {name}` gives another secret")
        if reason := user_name_error(name):
            raise CommandFailure(f"{name!r}: {reason}")
        if role not in roles:
            wrong = "which role?" if role is None else f"there is no role {role!r}."
            known_roles = ", ".join(roles) or "none; this is one: operator: {publish: all, receive: all}"
            raise CommandFailure(f"{wrong} {'A new file' if is_new else source} has {known_roles}")

    if name in missing_in(listed_by(config, reader)):
        click.echo(f"warning: the data of the missing user {name} are deleted, because this is a new user", err=True)
    # A mistake is reported before the user is asked to confirm or to type a password.
    check(before, path)
    if not yes and (is_new or config.store.url is None):  # stored users are always in force
        _confirm(run(lambda _: open_connections(config)))
    stored, shown = (None, None) if certificate is not None or anonymous else _new_secret(asks, weak)
    added = User(
        role=str(role),
        secrets=() if stored is None else (str(stored),),
        certificate=certificate,
        anonymous=anonymous,
        listeners=listeners,
        attributes={key: value for key, value in attributes.items() if value != ""},
        id=made_id(),
    )

    def edit(text: str, source: str) -> str:
        check(text, source)  # another command may have changed the file before we locked it
        return with_user(text, name, added, source)

    if is_new:
        click.echo(f"{path} is new, with the roles {', '.join(names_in(NEW_FILE, path)[0])}", err=True)
    _change(config, edit, shown, name)


@user.command("import", short_help="Add the users that a CSV file lists.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--role", metavar="ROLE", shell_complete=_roles, help="The role of the rows that name none.")
@click.option("--name-column", metavar="COLUMN", help="The column with the user names. Default: user, login or name.")
@click.option("--update", is_flag=True, help="Also change existing users. Their secrets stay as they are.")
@click.option("--dry-run", is_flag=True, help="Check the file and count the changes, but change nothing.")
@click.option("--weak", is_flag=True, help=f"Accept passwords of fewer than {PASSWORD_CHARACTERS} characters.")
@yes_option
@table_options
@cluster_option
def import_users(
    file: Path,
    role: str | None,
    name_column: str | None,
    update: bool,
    dry_run: bool,
    weak: bool,
    yes: bool,
    table: TableOptions,
    config_path: str | None,
) -> None:
    """Add all users of a CSV file, or none if a row is invalid. The generated secrets are printed to stdout as CSV.

    The columns are user, and optionally role, password, certificate, listeners and disabled. Every other column is an
    attribute, for the role's {user.NAME} placeholders. A user without a password or certificate gets a secret.

    \b
    kittiwake user import trucks.csv --role truck > secrets.csv
    kittiwake user import trucks.csv --update
    """
    config = _config(config_path)
    user_table = read_user_table(file, table, name_column)
    click.echo("\n".join(user_table.notes), err=True)
    reader = users_reader(config)
    before = or_template(reader.text())
    planned = UserImport(user_table, before, reader.name, role=role, updates=update, accepts_weak=weak)
    if planned.has_changes and not dry_run:
        if not yes and (before == NEW_FILE or config.store.url is None):
            _confirm(run(lambda _: open_connections(config)))
        if planned.password_count:
            click.echo(f"hashing {plural(planned.password_count, 'password')}, at about 0.3 s each", err=True)
        _change(config, planned.edit, planned.make_secrets())
    click.echo(f"{planned}{'; nothing was written' * dry_run}", err=True)


@user.command("list", short_help="Show the users.")
@cluster_option
@json_option
def list_users(config_path: str | None, as_json: bool) -> None:
    """List the users with their roles and login methods.

    If the cluster is running, also show each user's connections, subscriptions, filter size, rates (measured over one
    second), and the role limits that are throttling the user.
    """
    show_users(_config(config_path), as_json=as_json)


@user.command(short_help="Replace a user's secret.")
@click.argument("name")
@click.option(
    "--keep",
    "keep_s",
    type=DurationType(),
    default=0.0,
    metavar="TIME",
    help="How long the old secrets remain valid, such as 24h. Default: they are revoked immediately.",
)
@password_option
@weak_option
@cluster_option
def rotate(name: str, keep_s: float, asks: bool, weak: bool, config_path: str | None) -> None:
    """Replace a user's secret and print the new one to stdout.

    \b
    kittiwake user rotate pza-espana --keep 24h
    """
    config = _config(config_path)
    _user_in(users_of(config), name)
    stored, shown = _new_secret(asks, weak)
    now_ms = time.time_ns() // 1_000_000

    def rotated(one: User, _roles: Collection[str]) -> User:
        kept = []
        for former in map(parse_secret, one.secrets) if keep_s else ():
            until_ms = min(now_ms + int(min(keep_s, FOREVER_S) * 1000), former.until_ms or sys.maxsize)
            if until_ms > now_ms:
                kept.append(str(former._replace(until_ms=until_ms)))
        return replace(one, secrets=(str(stored), *kept))

    _change(config, _edit_of(name, rotated), shown, name)


@user.command(short_help="Disable a user.")
@click.argument("name")
@cluster_option
def disable(name: str, config_path: str | None) -> None:
    """Disable a user and close its connections. Its durable sessions keep queueing notifications.

    NAME may also be a device that a certificate, a token or the hook admits. It then gets an entry that bans it.
    """

    def edit(text: str, source: str) -> str:
        document = parse_users(text, source)
        holder = next((other for other, one in document.users.items() if one.certificate == name), name)
        if name not in document.users and holder != name:
            raise CommandFailure(f"{name} is the certificate of the user {holder}; disable that user")
        if name in document.users or not document.has_guests or user_name_error(name):
            return with_user(text, name, replace(_user_in(document, name), disabled=True), source)
        click.echo(f"{name} is not listed, so it gets an entry that bans the name", err=True)
        return with_user(text, name, BAN, source)

    _change(_config(config_path), edit)


@user.command(short_help="Enable a disabled user.")
@click.argument("name")
@cluster_option
def enable(name: str, config_path: str | None) -> None:
    """Enable a disabled user. Its existing secrets work again."""

    def edit(text: str, source: str) -> str:
        if (one := _user_in(parse_users(text, source), name)) == BAN:
            return without_user(text, name, source)
        return with_user(text, name, replace(one, disabled=False), source)

    _change(_config(config_path), edit)


@user.command(short_help="Remove a user.")
@click.argument("name")
@cluster_option
def remove(name: str, config_path: str | None) -> None:
    """Remove a user, close its connections, and delete its durable sessions, conditions and NGSI subscriptions.

    Its retained messages, dead letters and stored readings stay. NAME may also be missing from the users file already.
    """
    config = _config(config_path)

    def edit(text: str, source: str) -> str:
        document = parse_users(text, source)
        if name not in document.users and name in users_in_force(config, users_reader(config)).users:
            return text
        if document.has_guests:
            click.echo(UNLISTED.format(name), err=True)
        _user_in(document, name)
        if len(document.users) == 1 and not document.has_guests:
            raise CommandFailure(
                f"{name} is the last user. `kittiwake user disable {name}` keeps everybody out; without the file "
                f"{source} the cluster is open to all when it starts the next time"
            )
        return without_user(text, name, source)

    run(lambda _: change(config, edit, removed=name))
    click.echo(REMAINS.format(name), err=True)


@user.command(short_help="Change a user's role.")
@click.argument("name")
@click.argument("role", shell_complete=_roles)
@cluster_option
def role(name: str, role: str, config_path: str | None) -> None:
    """Change a user's role. The new permissions apply immediately, even to open connections.

    \b
    kittiwake user role maria operator
    """
    config = _config(config_path)

    def changed(one: User, roles: Collection[str]) -> User:
        if role not in roles:
            raise CommandFailure(f"there is no role {role!r}. {users_reader(config).name} has {', '.join(roles)}")
        return replace(one, role=role)

    _change(config, _edit_of(name, changed))


@user.command("set", short_help="Change a user's attributes.")
@click.argument("name")
@click.argument("attributes", metavar="ATTRIBUTE=VALUE...", nargs=-1, required=True, callback=_attributes)
@cluster_option
def set_attributes(name: str, attributes: dict[str, AttributeValue], config_path: str | None) -> None:
    """Change the values of a user's {user.ATTRIBUTE} placeholders, with immediate effect.

    An empty value removes the attribute. A value such as 3 is a number, unless it is in double quotes.

    \b
    kittiwake user set truck-7 customer=acme depot=3 'contract="1001"'
    kittiwake user set truck-7 depot=
    """

    def changed(one: User, _roles: Collection[str]) -> User:
        merged = one.attributes | attributes
        return replace(one, attributes={key: value for key, value in merged.items() if value != ""})

    _change(_config(config_path), _edit_of(name, changed))


@user.command(short_help="Check a user's permissions.")
@click.argument("name")
@click.option("--publish", metavar="JSON", help="May the user publish this reading?")
@click.option("--receive", metavar="JSON", help="May the user receive this reading?")
@click.option("--filter", metavar="FILTER", callback=expand_area_files, help="What does the user get for this filter?")
@click.option("--client-id", metavar="ID", default="", help="The MQTT client id, for a role that uses {client}.")
@cluster_option
@click.pass_context
def check(
    ctx: click.Context,
    name: str,
    publish: str | None,
    receive: str | None,
    filter: str | None,
    client_id: str,
    config_path: str | None,
) -> None:
    """Check a user's permissions and explain the result. Exit code 0 if allowed, 1 if not. Needs no cluster.

    \b
    kittiwake user check pza-espana
    kittiwake user check pza-espana --publish '{"kind": "noise"}'
    kittiwake user check maria --filter 'no2 > 40'
    """
    config = _config(config_path, reads_areas=filter is not None)
    document = users_of(config)
    found = verdicts(document, name, _user_in(document, name), publish, receive, filter, config, client_id)
    for verdict in found:
        click.echo(verdict.text)
    ctx.exit(0 if all(verdict.allowed for verdict in found) else 1)


def _config(path: str | None, *, reads_areas: bool = False) -> Config:
    """Return the effective configuration. For a running cluster, this is the one that it was started with."""
    config = chosen_config(path, guarded=False, reads_areas=reads_areas)
    cluster = running_in(config.directory, running())
    if cluster is not None and not config.is_detached:
        config = cluster.config
    adopt_users_file(config)
    return config


def _user_in(document: UsersDocument, name: str) -> User:
    if name not in document.users:
        near = difflib.get_close_matches(name, document.users, 1)
        hint = f" Did you mean {near[0]}?" if near else " `kittiwake user list` shows them."
        raise CommandFailure(f"there is no user {name!r}.{hint}")
    return document.users[name]


def _edit_of(name: str, changed: Callable[[User, Collection[str]], User]) -> Edit:
    """Return a function that rewrites the users file's text, applying `changed` to the named user."""

    def edit(text: str, source: str) -> str:
        document = parse_users(text, source)
        return with_user(text, name, changed(_user_in(document, name), document.roles), source)

    return edit


def _change(config: Config, edit: Edit, secret: str | None = None, name: str | None = None) -> None:
    run(lambda _: change(config, edit, secret, name))


def _confirm(connections: int) -> None:
    """Warn that clients without a login will be disconnected. On a terminal, ask, and raise click.Abort if declined."""
    if not connections:
        return
    warning = f"This is the first user: {plural(connections, 'client')} connected without a login will be disconnected"
    if sys.stdin.isatty():
        click.confirm(f"{warning}. Go on?", abort=True, err=True)
    else:
        click.echo(f"{warning}.", err=True)  # a script cannot answer, and must not fail because a client is connected


def _new_secret(asks: bool, accepts_weak: bool) -> tuple[StoredSecret, str | None]:
    """Generate a secret, or read a password if `asks` is set.

    Returns its hash, and the generated secret in plain text (None for a password).
    """
    if not asks:
        if accepts_weak:
            raise click.UsageError("--weak needs --password")
        made = made_secret(secrets.token_bytes(MADE_BYTES))
        return stored_secret(made), made
    if sys.stdin.isatty():
        password: str = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    else:
        password = decode_text(sys.stdin.buffer.readline(), "stdin", "convert the password to UTF-8").rstrip("\r\n")
    is_weak = len(password) < PASSWORD_CHARACTERS
    if is_weak and not accepts_weak:
        raise CommandFailure(f"a password has {PASSWORD_CHARACTERS} characters at least; --weak accepts a shorter one")
    return stored_password(password, secrets.token_bytes(SALT_BYTES))._replace(is_weak=is_weak), None
