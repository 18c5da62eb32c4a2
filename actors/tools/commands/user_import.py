"""Merges the rows of a CSV file into the users, for `kittiwake user import`."""

import csv
import io
import secrets
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

from msgspec.structs import replace

from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.user_change import parse_users
from actors.tools.commands.user_table import UserRow, UserTable, listed
from cluster.helpers.quantities import plural
from cluster.helpers.resources import whole_cores
from cluster.readings.formulas import text_cell
from cluster.users.document import User
from cluster.users.editing import names_in, with_users
from cluster.users.secrets import MADE_BYTES, SALT_BYTES, made_secret, stored_password, stored_secret

PASSWORD_CHARACTERS = 8
HASH_THREADS = 4
"""Maximum number of passwords hashed at once. Each takes 32 MiB."""


class UserImport:
    """An import that is validated against the users file's current text. The constructor raises CommandFailure.

    An import never changes the secrets of an existing user, so it can be repeated with a longer list.

    Args:
        role: The role of the rows that name none.
        updates: Whether existing users may be changed.
    """

    def __init__(
        self, table: UserTable, text: str, source: str, *, role: str | None, updates: bool, accepts_weak: bool
    ) -> None:
        self._table, self._role, self._updates = table, role, updates
        self._changes = self._plan(text, source)
        known = set(names_in(text, source)[1])
        self._new = [row for row in table.rows if row.name not in known]
        self._secrets: dict[str, str] = {}  # the hashed secrets of the new users, by name
        self._passwords = [row for row in self._new if row.password]
        short = [row.name for row in self._passwords if len(row.password) < PASSWORD_CHARACTERS]
        if short and not accepts_weak:
            rule = f"a password has {PASSWORD_CHARACTERS} characters at least; --weak accepts a shorter one"
            raise CommandFailure(listed([f"{name}: {rule}" for name in short]))

    @property
    def has_changes(self) -> bool:
        return bool(self._changes)

    @property
    def password_count(self) -> int:
        return len(self._passwords)

    def __str__(self) -> str:
        changed, same = len(self._changes) - len(self._new), len(self._table.rows) - len(self._changes)
        return f"{plural(len(self._new), 'new user')}, {changed} changed, {same} unchanged"

    def make_secrets(self) -> str | None:
        """Hash the passwords, and generate the other new users' secrets. Return those as CSV, or None."""
        with ThreadPoolExecutor(min(HASH_THREADS, whole_cores())) as pool:
            self._secrets = dict(pool.map(_hashed, self._passwords))
        made = {
            row.name: made_secret(secrets.token_bytes(MADE_BYTES))
            for row in self._new
            if not row.password and not row.certificate
        }
        self._secrets |= {name: str(stored_secret(secret)) for name, secret in made.items()}
        text = io.StringIO()
        rows = ((text_cell(name), secret) for name, secret in made.items())
        csv.writer(text, lineterminator="\n").writerows([("user", "secret"), *rows])
        return text.getvalue().removesuffix("\n") if made else None

    def edit(self, text: str, source: str) -> str:
        """Return the users file's new text."""
        if self._plan(text, source) != self._changes:
            raise CommandFailure(f"{source} has changed meanwhile; nothing was imported, so run the command again")
        users = self._changes | {row.name: replace(self._changes[row.name], id=made_id()) for row in self._new}
        users |= {name: replace(users[name], secrets=(one,)) for name, one in self._secrets.items()}
        return with_users(text, users, source)

    def _plan(self, text: str, source: str) -> dict[str, User]:
        """Return the new and the changed users, without the new secrets."""
        roles, names = names_in(text, source)
        existing: Mapping[str, User] = parse_users(text, source).users if names else {}
        changes, errors = {}, []
        for row in self._table.rows:
            former = existing.get(row.name)
            user = self._merged(row, former or User(role=""))
            if user.role not in roles:
                wrong = f"there is no role {user.role!r}" if user.role else "needs a column `role`, or --role"
                errors.append(f"{row.name}: {wrong}; the roles are {', '.join(roles)}")
            elif former is not None and user != former and not self._updates:
                errors.append(f"{row.name} is a user already, with other values; --update applies those of the list")
            elif user != former:
                changes[row.name] = user
        if errors:
            raise CommandFailure(f"nothing was imported:\n{listed(errors)}")
        return changes

    def _merged(self, row: UserRow, former: User) -> User:
        """Replace whatever the list has a column for. An empty cell removes the attribute."""
        kept = {name: value for name, value in former.attributes.items() if name not in self._table.attributes}
        return replace(
            former,
            role=row.role or self._role or former.role,
            certificate=former.certificate if row.certificate is None else row.certificate or None,
            listeners=former.listeners if row.listeners is None else row.listeners,
            disabled=former.disabled if row.disabled is None else row.disabled,
            attributes=kept | row.attributes,
        )


def made_id() -> str:
    """Return the `id` of a new user. It begins with a letter, so that YAML reads it as text without quotes."""
    return f"u{secrets.token_hex(5)}"


def _hashed(row: UserRow) -> tuple[str, str]:
    stored = stored_password(row.password, secrets.token_bytes(SALT_BYTES))
    return row.name, str(stored._replace(is_weak=len(row.password) < PASSWORD_CHARACTERS))
