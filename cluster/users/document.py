"""The schema and validation of the users file.

    roles:
      sensor: {set: {station: "{user}"}, publish: kind == "air", receive: none}
      operator: {publish: all, receive: all}
    users:
      pza-espana: {role: sensor, secrets: ["sha256:9f2c..."]}
      maria: {role: operator, secrets: ["scrypt:15:8:3:SALT:HASH"]}

The file is fully validated when it is read, so connection points can trust the copy that they receive. Each error names
the file, the line and the key.
"""

import difflib
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from cluster.config import Places, Settings, settings_from
from cluster.config.documents import ERRORS_SHOWN, problem_at
from cluster.errors import ConfigError, FilterError
from cluster.helpers.duration import DURATION
from cluster.helpers.text_files import EncodingError, read_text
from cluster.helpers.yaml_lines import Lines
from cluster.language.inputs import lists_in
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.tree import attribute_name, literal
from cluster.users import template
from cluster.users.directory import Hook, check_hook
from cluster.users.named_files import DamagedFileError, NamedFiles
from cluster.users.names import NAME, NAME_RULE, user_name_error
from cluster.users.result_grants import grant_error
from cluster.users.secrets import parse_secret
from cluster.users.tokens import Tokens, TokenValidator

_PAST_PATTERN = rf"^(none|all|{DURATION})$"
FILE_BYTES: Final = 16 << 20
ATTRIBUTE_BYTES: Final = 256
LISTED: Final = "-"
"""The identity of a user who is listed without an id."""

Positive = Annotated[int, Meta(ge=1)]
Value = bool | int | float | str | None


class Limits(Settings, frozen=True, omit_defaults=True):
    """Resource limits for each user of a role, per connection point.

    If a limit is null, only the cluster's configured limits apply.

    publications_per_s: Maximum publications per second. Faster publishers are throttled.
    bytes_per_s: Maximum published bytes per second. Faster publishers are throttled.
    subscriptions: Maximum open subscriptions.
    conjunctions: Maximum conjunctions of a subscription's filter combined with the role's; see `filters.conjunctions`.
    The role's own filters may have an eighth as many, at least 16 and at most 1,024.
    filter_ms_per_s: CPU time per second for parsing new filters. Further subscriptions wait.
    connections: Maximum open connections.
    stall_ms: How long a subscriber with the `block` policy may block publishers without progress before it is
    disconnected. With 0 it blocks nobody, and loses its oldest notifications instead. null means `flow.stall_ms` in a
    role with `receive: all` or `persistent_policy: block`, and no blocking in any other.
    durable_sessions: Maximum durable sessions.
    valid_publications: Maximum publications retained for later subscribers.
    conditions: Maximum conditions and shared rules created by the user, in the whole cluster.
    filter_bytes: Maximum total size of the user's open filters, each combined with the role's, in normal form.
    """

    publications_per_s: Positive | None = None
    bytes_per_s: Positive | None = None
    subscriptions: Positive | None = 10_000
    conjunctions: Positive | None = 128
    filter_ms_per_s: Positive | None = 20
    connections: Positive | None = 100_000
    stall_ms: Annotated[int, Meta(ge=0)] | None = None
    durable_sessions: Annotated[int, Meta(ge=0)] | None = 100_000
    valid_publications: Annotated[int, Meta(ge=0)] | None = 250_000
    conditions: Annotated[int, Meta(ge=0)] | None = 100
    filter_bytes: Positive | None = 32 << 20

    @property
    def rates(self) -> tuple[int | None, int | None]:
        return self.publications_per_s, self.bytes_per_s

    @property
    def role_conjunctions(self) -> int:
        """The maximum number of conjunctions in each of the role's own filters."""
        eighth = (self.conjunctions or DEFAULT_LIMITS.conjunctions) // 8
        return min(max(template.CONJUNCTIONS, eighth), DEFAULT_LIMITS.conjunctions)


UNLIMITED: Final = Limits(
    subscriptions=None,
    conjunctions=None,
    filter_ms_per_s=None,
    connections=None,
    durable_sessions=None,
    valid_publications=None,
    conditions=None,
    filter_bytes=None,
)


class Role(Settings, frozen=True, omit_defaults=True):
    """The permissions of a group of users. In a string, `{user}` is replaced by the user's name, `{user.NAME}` by an
    attribute of the user, and `{client}` by the MQTT client id.

    set: Attributes that the broker writes into each publication, overwriting the client's values.
    publish: `all`, `none`, or a filter that each publication must match after `set` is applied.
    receive: `all`, `none`, or a filter that is combined with each subscription using `and`.
    limits: The role's rate limits and quotas.
    define: Which conditions the users may define and remove: `none`, `own` (named `USER/...`), or `all`.
    carry: true lets the users forward publications from elsewhere, as edges and links do: with the attribute
    `origin.cluster`, and with an MQTT message's attributes as the first broker derived them.
    past: How far back the users may read stored publications with `since` and `warm`: `none`, `all`, or a duration
    such as `7d`.
    interest: What the users' sources learn about subscriptions: `none` (they are always wanted), `wanted` (whether any
    subscription wants them), or `filter` (also a merged filter of what is wanted, which edges and links need).
    acknowledge: true lets the users acknowledge the alarms that they receive, and mute their own. A role with `define`
    may always do so.
    persistent_policy: The slow-consumer policy of the users' persistent MQTT sessions, from their next login:
    `drop_oldest` or `block`. null uses `mqtt.persistent_policy`.
    share_within: Whose clients form one `$share` group. `filter`: those of the users whose `receive` is the same once
    its placeholders are filled in. `role`: also those of users that differ only in `{user}` or `{client}`, such as
    workers with a login each. `user`: only those of one user.
    """

    set: dict[str, Value] = msgspec.field(default_factory=dict)
    publish: str = template.NONE
    receive: str = template.NONE
    limits: Limits = Limits()
    define: Literal["none", "own", "all"] = "none"
    carry: bool = False
    past: Annotated[str, msgspec.Meta(pattern=_PAST_PATTERN)] = "none"
    interest: Literal["none", "wanted", "filter"] = "wanted"
    acknowledge: bool = False
    persistent_policy: Literal["drop_oldest", "block"] | None = None
    share_within: Literal["filter", "role", "user"] = "filter"

    @property
    def user_attributes(self) -> list[str]:
        """The names in the role's `{user.NAME}` placeholders."""
        strings = (*template.strings_in(self.publish), *template.strings_in(self.receive), *self.set.values())
        return sorted(template.attributes_in(strings))


class User(Settings, frozen=True, omit_defaults=True):
    """A person or device that logs in. The name is any printable text of up to 256 bytes.

    role: The name of the user's role.
    secrets: Hashes of the accepted secrets and passwords, written by `kittiwake user` or `mosquitto_passwd`.
    certificate: The name in a client certificate that logs the user in without a secret.
    disabled: true refuses all logins of the user.
    anonymous: true makes this the user of all clients that send no user name. `any-name` also admits clients that send
    an unknown user name, whatever their password.
    listeners: The only listeners through which the user may log in: names from `mqtt.listeners`, `mqtt` for
    `mqtt.port`, and `sdk` for `client_port`. The HTTP API needs `http` and `sdk`. An empty list allows all listeners
    and the web console.
    attributes: Text or numbers by name, such as `{customer: acme}`, for the role's `{user.NAME}` placeholders.
    id: Random text that `kittiwake user` writes for a new user. With a new id, the user inherits no durable session,
    condition or NGSI subscription from an earlier user of the same name.
    """

    role: str
    secrets: tuple[str, ...] = ()
    certificate: str | None = None
    disabled: bool = False
    anonymous: bool | Literal["any-name"] = False
    listeners: tuple[str, ...] = ()
    attributes: dict[str, template.AttributeValue] = msgspec.field(default_factory=dict)
    id: str = ""

    @property
    def has_own_login(self) -> bool:
        """Whether the user logs in by what this entry says, and so not with a token."""
        return bool(self.secrets or self.certificate or self.anonymous)

    @property
    def identity(self) -> str:
        """What is stored with the user's state, for `UsersDocument.has_removed`. A guest's identity is ""."""
        return self.id or (LISTED if self.has_own_login else "")

    def may_use(self, listener: str) -> bool:
        return not self.listeners or listener in self.listeners


BAN = User("", disabled=True)
"""The entry that locks out a guest. It alone needs no role."""
GUESTS = "\0unlisted"
"""Stands for all guests while the sections that admit them are missing (`missing.py`). No user can have this name."""


class Certificates(Settings, frozen=True, omit_defaults=True):
    """Lets clients that are not in the users file log in with a valid certificate.

    The name in the certificate becomes the user name.

    role: The role of those clients.
    listeners: The only listeners that admit those clients, named as in `users.NAME.listeners`. An empty list allows
    all listeners.
    """

    role: str
    listeners: tuple[str, ...] = ()


class UsersDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The contents of the users file. Here `tokens.keys` and `hook.ca` hold the files' contents instead of paths."""

    roles: dict[str, Role] = {}
    users: dict[str, User] = {}
    tokens: Tokens | None = None
    hook: Hook | None = None
    certificates: Certificates | None = None

    @property
    def has_guests(self) -> bool:
        """Whether users who are not listed in the file can log in."""
        return not (self.tokens is None and self.hook is None and self.certificates is None)

    def has_removed(self, name: str, identity: str) -> bool:
        """Return whether the user who had this name and `User.identity` was removed, or replaced by a new user.

        An entry without an id replaces nobody, so that a file which has lost its ids deletes nothing.
        """
        entry = self.users.get(name)
        if entry is None:
            return bool(identity) or not (self.has_guests or GUESTS in self.users)
        return entry.id not in ("", identity)


class _File(Settings, frozen=True):
    roles: dict[str, Any] | None = None
    users: dict[str, Any] | None = None
    tokens: Tokens | None = None
    hook: Hook | None = None
    certificates: Certificates | None = None


encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(UsersDocument)


def decode(data: bytes) -> UsersDocument:
    return _decoder.decode(data)


def read_users(path: str | Path, named: NamedFiles | None = None) -> UsersDocument:
    """Load the users file. Raises ConfigError if it is invalid, or accessible to anyone but its owner."""
    path = Path(path)
    try:
        text = path.read_bytes()
        mode = path.stat().st_mode
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigError(f"{path}: others can read or change it, its mode should be 0600")
    return users_from(text, str(path), path.parent, named)


def users_from(text: bytes, source: str, folder: Path, named: NamedFiles | None = None) -> UsersDocument:
    """Parse and validate the text of a users file.

    Args:
        folder: The directory against which paths in the file are resolved.

    Raises:
        ConfigError: The file is invalid. The message lists the errors.
    """
    lines = Lines(text, source, FILE_BYTES)
    if lines.value is None:
        raise ConfigError(f"{source}:1: empty; `kittiwake user add NAME --role ROLE` adds a user")
    file = settings_from(lines.value, _File, source, lines)
    mistakes: list[str] = []

    def each(section: str, values: Mapping[str, Any] | None, make: Callable[..., Any]) -> dict[str, Any]:
        found = {}
        for name, value in (values or {}).items():
            try:
                found[name] = make(value, lines, (section, name))
            except ConfigError as error:
                mistakes.append(str(error))
        return found

    roles: dict[str, Role] = each("roles", file.roles, _role)
    users: dict[str, User] = each("users", file.users, _user)
    mistakes += [_located(lines, path, what) for path, what in _contradictions(file, roles, users)]
    if not mistakes and not users and file.tokens is None and file.hook is None and file.certificates is None:
        mistakes.append(f"{source}:1: nobody could log in; `kittiwake user add NAME --role ROLE` adds a user")
    if mistakes:
        more = len(mistakes) - ERRORS_SHOWN
        raise ConfigError("\n".join([*mistakes[:ERRORS_SHOWN], *([f"and {more} more errors"] if more > 0 else [])]))
    tokens, hook, named = file.tokens, file.hook, named or NamedFiles()
    if tokens is not None:
        tokens = _with_file(tokens, ("tokens", "keys"), tokens.issuer, TokenValidator, folder, lines, named)
    if hook is not None and hook.ca is not None:
        hook = _with_file(hook, ("hook", "ca"), hook.url, check_hook, folder, lines, named)
    elif hook is not None:
        _check(hook, check_hook, lines, "hook")
    return UsersDocument(roles, users, tokens, hook, file.certificates)


def _with_file[Section: (Tokens, Hook)](
    settings: Section,
    place: tuple[str, str],
    owner: str,
    check: Callable[[Section], object],
    folder: Path,
    lines: Lines,
    named: NamedFiles,
) -> Section:
    """Return a section of the users file with a path replaced by that file's contents. Raises ConfigError.

    Args:
        place: The (section, key) of the path.
        owner: The issuer or URL under which `NamedFiles.last_good` caches the contents.
    """
    section, key = place
    name, owner = getattr(settings, key), f"{section} {owner}"
    path = folder / Path(name).expanduser()
    named.paths.append(str(path))
    text = unreadable = ""
    try:
        text = read_text(path) if named.reads_files else named.last_good.get(owner, "")
    except OSError as error:
        unreadable = _located(lines, place, f"{name}: {error.strerror}")
    except EncodingError as error:
        unreadable = _located(lines, place, str(error))
    try:
        _check(msgspec.structs.replace(settings, **{key: text}), check, lines, section)
    except DamagedFileError as error:
        text = named.last_good.get(owner, "")
        if not text and named.is_strict:
            raise ConfigError(unreadable or str(error)) from error
        outcome = "its last good content stays in use" if text else f"nobody logs in by `{section}` until it is fixed"
        named.damage.append(f"{unreadable or error}; {outcome}")
    else:
        named.last_good[owner] = text
    return msgspec.structs.replace(settings, **{key: text})


def _check[Section: (Tokens, Hook)](
    settings: Section, check: Callable[[Section], object], lines: Lines, section: str
) -> None:
    try:
        check(settings)
    except ConfigError as error:
        key = str(error).partition(":")[0]
        raise type(error)(f"{lines.source}:{lines.line((section, key))}: {section}.{error}") from error


def _role(value: Any, lines: Lines, path: Places) -> Role:
    if NAME.fullmatch(str(path[-1])) is None:
        raise ConfigError(_located(lines, path, NAME_RULE))
    if isinstance(value, dict) and isinstance(value.get("set"), dict):
        value = {**value, "set": {name: _set(one, lines, (*path, "set", name)) for name, one in value["set"].items()}}
    role = settings_from(value, Role, lines.source, lines, path)
    for key, text in (("publish", role.publish), ("receive", role.receive)):
        try:
            template.check(text, role.limits.role_conjunctions)
        except FilterError as error:
            raise ConfigError(_located(lines, (*path, key), f"neither all, none nor a filter: {error}")) from error
    if (tree := template.tree_of(role.publish)) is not None and (paths := lists_in(tree)):
        reason = f"any() and all() cannot be enforced here, because a payload can have more elements of {paths[0]}"
        raise ConfigError(_located(lines, (*path, "publish"), f"{reason} than its attributes show"))
    if reason := grant_error(role.receive):
        raise ConfigError(_located(lines, (*path, "receive"), reason))
    return role


def _set(value: Any, lines: Lines, path: Places) -> Value:
    """Validate one attribute value that a role writes into its users' publications (`set`). Raises ConfigError."""
    try:
        if len(attribute_name(path[-1]).encode()) > DEFAULT_LIMITS.name_bytes:
            raise FilterError(f"an attribute's name has {DEFAULT_LIMITS.name_bytes} bytes at most")
        if isinstance(value, dict | list):
            raise FilterError("a value is text, a number, true, false or null")
        if value is None:
            return None
        # YAML parses unquoted dates, so use their source text instead.
        return literal(value if isinstance(value, bool | int | float | str) else lines.texts[path])
    except FilterError as error:
        raise ConfigError(_located(lines, path, str(error))) from error


def _user(value: Any, lines: Lines, path: Places) -> User:
    if reason := user_name_error(str(path[-1])):
        raise ConfigError(_located(lines, path, reason))
    if isinstance(value, dict) and isinstance(given := value.get("attributes"), dict):
        attributes = {name: _attribute(one, lines, (*path, "attributes", name)) for name, one in given.items()}
        value = {**value, "attributes": attributes}
    user = settings_from(value, User, lines.source, lines, path)
    for place, text in enumerate(user.secrets):
        try:
            parse_secret(text)
        except ValueError as error:
            raise ConfigError(_located(lines, (*path, "secrets", place), str(error))) from error
    return user


def attribute_value(text: str) -> template.AttributeValue:
    """Return a number if the text is exactly how that number is written, otherwise the text, such as `007`."""
    if re.fullmatch(r"-?[0-9]{1,18}(\.[0-9]{1,18})?", text):
        number = float(text) if "." in text else int(text)
        if str(number) == text:
            return number
    return text


def attribute_error(name: str, value: object) -> str:
    """Return why a user cannot have this attribute, or "" if the attribute is valid."""
    if not template.ATTRIBUTE_NAME.fullmatch(name):
        return "an attribute's name has up to 64 letters, digits, `_` and `-`"
    if not isinstance(value, str | int | float) or value == "":  # every text would start with an empty value
        return "an attribute's value is a number, or text that is not empty"
    if not str(value).isprintable() or len(str(value).encode()) > ATTRIBUTE_BYTES:
        return f"an attribute's value is printable text of up to {ATTRIBUTE_BYTES} bytes"
    return ""


def _attribute(value: Any, lines: Lines, path: Places) -> Any:
    if value is not None and not isinstance(value, str | dict | list):
        value = attribute_value(lines.texts.get(path, str(value)))  # YAML would change `no`, `007` and `12:30`
    if reason := attribute_error(str(path[-1]), value):
        raise ConfigError(_located(lines, path, reason))
    return value


def _contradictions(file: _File, roles: Mapping[str, Role], users: Mapping[str, User]) -> Iterator[tuple[Places, str]]:
    """Yield (path, message) for unknown roles, ambiguous logins, and users who cannot log in."""
    for word, role in file.tokens.roles.items() if file.tokens else ():
        if role not in (file.roles or {}):
            yield ("tokens", "roles", word), f"no role {role!r}"
    if file.certificates is not None and file.certificates.role not in (file.roles or {}):
        yield ("certificates", "role"), f"no role {file.certificates.role!r}"
    certificates: dict[str, str] = {}
    anonymous: dict[str, User] = {}
    for name, user in users.items():
        if user.role not in (file.roles or {}) and user != BAN:
            near = difflib.get_close_matches(user.role, roles, 1)
            yield ("users", name, "role"), f"no role {user.role!r}" + (f" (did you mean {near[0]}?)" if near else "")
        if user.certificate is not None:
            first = certificates.setdefault(user.certificate, name)
            if first != name:
                yield ("users", name, "certificate"), f"{user.certificate!r} is that of the user {first} as well"
        if user.anonymous and not user.disabled:
            for other, one in anonymous.items():
                if not user.listeners or any(map(one.may_use, user.listeners)):
                    reason = f"{other} is the anonymous user already; give each of the two its own `listeners`"
                    yield ("users", name, "anonymous"), reason
            anonymous[name] = user
        if not (user.has_own_login or user.disabled or file.tokens):
            yield ("users", name), "neither secrets nor a certificate: nobody could log in by this name"


def _located(lines: Lines, path: Places, what: str) -> str:
    return problem_at(lines.source, lines, path, what)
