"""Judges every login, whatever protocol the client speaks.

    login(request)  ->  LoggedIn | LoginRefused      at once
                    ->  Check                        what takes long; then checked(check, result) gives one of the two

    who                                                   logs in with
    a user in the file, with a secret or a certificate    that alone
    a user in the file, with neither                      a token
    a guest: a name that is not in the file               a token, or a password that the directory accepts

So no token and no directory can let somebody in under the name of a user who has a secret.

The role of a guest belongs to its login, not to its name: two tokens of one subject may name different roles. The
caller keeps `LoggedIn.guest` with the connection and passes it to `permission`.

A password that somebody has chosen takes a third of a second to check, but only the first time: the gate remembers an
HMAC of name and password, under a key that nobody else has, for as long as the file has that password's hash.

All refusals of a wrong login have one text, whatever was wrong, so that nobody learns which names there are. The caller
sees to it that they take the same time.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from cluster.errors import ConfigError
from cluster.messages import Users
from cluster.users.budgets import FailedLogins
from cluster.users.directory import DirectoryAnswer, Hook
from cluster.users.document import NAME, RESERVED_NAMES, Role, User, UsersDocument, decode, encode
from cluster.users.permission import EVERYTHING_ALLOWED, Permission
from cluster.users.secrets import StoredSecret, parse_secret
from cluster.users.tokens import TokenError, TokenJudge
from cluster.wire.mqtt_state import GuestLogin

WRONG: Final = "the name or the secret is wrong"
NOBODY: Final = "this cluster has users: a client says its user and password"
CLIENT_ID_BYTES: Final = 128
REMEMBERED_MAX: Final = 10_000
"""Logins by password that are remembered, and answers of the directory; of more, the oldest are forgotten."""
PERMISSIONS_MAX: Final = 100_000
"""Cached permissions; beyond that, the oldest are dropped."""


@dataclass(frozen=True, slots=True)
class LoginRequest:
    """What a client says when it logs in.

    user, password:   "" for what it does not say. password: a secret, a password or a token.
    client_id:        one that begins with "/" gets the user's name before it.
    address:          the client's, without the port.
    certificate_name: the name in the certificate that it has shown and that was verified; "" without one.
    """

    user: str
    password: str = field(repr=False)
    client_id: str
    address: str = ""
    certificate_name: str = ""


class LoggedIn(NamedTuple):
    """The client may come in.

    client_id: the one that counts.
    ends_ms:   when the login ends, milliseconds since 1970; None for never.
    guest:     what a token or the directory has granted; None for a secret or a certificate.
    """

    permission: Permission
    client_id: str
    ends_ms: int | None = None
    guest: GuestLogin | None = None


class LoginRefused(NamedTuple):
    """The client may not come in.

    code, reason:  for the client. logged_reason: for operators alone.
    """

    code: str
    reason: str
    logged_reason: str


@dataclass(frozen=True, slots=True)
class PasswordCheck:
    """Which of these is the password? Its result is the one that `matches`, or None."""

    request: LoginRequest
    secrets: tuple[StoredSecret, ...]

    def run(self) -> StoredSecret | None:
        """Return the result. Cost: a third of a second for each secret, without Python's lock."""
        return next((secret for secret in self.secrets if secret.matches(self.request.password)), None)


@dataclass(frozen=True, slots=True)
class DirectoryCheck:
    """Does the directory know this user? Its result is a DirectoryAnswer, or None if it was not asked."""

    request: LoginRequest
    hook: Hook = field(repr=False)


Check = PasswordCheck | DirectoryCheck


class Gate:
    """Who may come in, by the last Users message.

    version: of that message; 0 before the first. is_open: whether there are no users, so that all may do everything.
    """

    def __init__(self, key: bytes = b"") -> None:
        """key: random bytes that nobody else has, under which right passwords are remembered."""
        self.version = 0
        self.is_open = True
        self._key = key
        self._document = UsersDocument()
        self._tokens: TokenJudge | None = None
        self._tokens_failure = ""
        self._permissions: dict[tuple[str, str], Permission] = {}  # by user and role
        self._certificates: dict[str, str] = {}
        self._terms: dict[str, bytes] = {}
        self._known_wrong: dict[bytes, None] = {}  # names and passwords that have failed under the present users
        self._remembered: dict[bytes, StoredSecret] = {}
        self._answers: dict[bytes, tuple[str, int]] = {}  # of the directory: the role, and until when it holds
        self._failures = FailedLogins()

    # Who there is -------------------------------------------------------------------------------------------------

    def install(self, users: Users) -> set[str]:
        """Let these users hold; return the file's users whose permission has changed, those that have ended included.

        "" is among them if there were no users before, or are none from here on. The gate does not know which guests
        are connected: the caller asks `permission` again for each.
        """
        former, was_open, before = self._document, self.is_open, self._roles()
        self.version = users.version
        self.is_open = not users.document
        self._document = document = decode(users.document) if users.document else UsersDocument()
        self._certificates = {user.certificate: name for name, user in document.users.items() if user.certificate}
        self._tokens, self._tokens_failure = _token_judge(document)
        self._terms = {source: _terms_digest(document, source) for source in ("tokens", "hook")}
        self._known_wrong.clear()
        if former.hook != document.hook:
            self._answers.clear()
        roles = former.roles.keys() | document.roles.keys()
        edited = {role for role in roles if not _same(former.roles.get(role), document.roles.get(role))}
        self._permissions = {key: one for key, one in self._permissions.items() if one.role not in edited}
        if was_open != self.is_open:
            return {"", *former.users, *document.users}
        after = self._roles()
        return {name for name in before | after if before.get(name) != after.get(name) or after.get(name) in edited}

    def _roles(self) -> dict[str, str]:
        """Return the role of each user of the file that is not disabled."""
        return {name: user.role for name, user in self._document.users.items() if not user.disabled}

    def permission(self, user: str, guest: GuestLogin | None = None) -> Permission | None:
        """Return what a login may do now; None if it is no longer valid.

        guest: as in `LoggedIn`, possibly from another process.
        """
        if self.is_open:
            return EVERYTHING_ALLOWED
        role = self._role(user, guest)
        if role not in self._document.roles:
            return None
        found = self._permissions.get((user, role))
        if found is None:
            found = Permission(user, role, self._document.roles[role])
            _remember(self._permissions, (user, role), found, PERMISSIONS_MAX)
        return found

    def _role(self, user: str, guest: GuestLogin | None) -> str:
        """Return the name of a login's role, or "" if the login would be refused today."""
        entry = self._document.users.get(user)
        if guest is not None:
            if guest.terms != self._terms.get(guest.source):
                return ""
            if entry is None:
                return guest.role
            if guest.source == "hook" or entry.secrets or entry.certificate:
                return ""  # the name now belongs to somebody else
        return "" if entry is None or entry.disabled else entry.role

    def is_known(self, user: str) -> bool:
        """Tell whether there is such a user, disabled or not. Where there are guests, any name may be one."""
        document = self._document
        return self.is_open or user in document.users or document.tokens is not None or document.hook is not None

    @property
    def takes_tokens(self) -> bool:
        """Whether clients may log in with tokens, which are longer than secrets."""
        return self._document.tokens is not None

    # Logins -------------------------------------------------------------------------------------------------------

    def login(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused | Check:
        """Judge a login. now_ms: milliseconds since 1970."""
        if self.is_open:
            return LoggedIn(EVERYTHING_ALLOWED, request.client_id)
        if not request.password:
            return self._by_certificate(request, now_ms)
        if self.takes_tokens and request.password.startswith("eyJ") and request.password.count(".") == 2:
            return self._by_token(request, now_ms)
        if not self._failures.may_try(request.user, request.address, now_ms):
            return _wrong("too many failed logins from its address")
        user = self._document.users.get(request.user)
        if user is None:
            return self._by_directory(request, now_ms)
        if user.disabled:
            return self._failed(request, "the user is disabled", now_ms)
        if self._mark(request) in self._known_wrong:
            # A repetition is no guess. Counting it would let one stale device lock out the others behind its address.
            return _wrong("the same wrong secret as before")
        secrets = _secrets(user, now_ms)
        if any(not secret.is_slow and secret.matches(request.password) for secret in secrets):
            return self._admitted(request.user, request)
        slow = tuple(secret for secret in secrets if secret.is_slow)
        if not slow:
            return self._guessed(request, "the secret is wrong, or its time is over", now_ms)
        if self._remembered.get(self._mark(request)) in slow:
            return self._admitted(request.user, request)
        return PasswordCheck(request, slow)

    def checked(self, check: Check, found: Any, now_ms: int) -> LoggedIn | LoginRefused:
        """Judge a login whose check is done. found: the result that the check describes."""
        request = check.request
        if self.is_open:
            return LoggedIn(EVERYTHING_ALLOWED, request.client_id)
        if isinstance(check, DirectoryCheck):
            return self._answered(check, found or DirectoryAnswer(failure="it was not asked"), now_ms)
        user = self._document.users.get(request.user)
        if found is None:
            is_current = user is not None and all(one in check.secrets for one in _secrets(user, now_ms))
            return (self._guessed if is_current else self._failed)(request, "the password is wrong", now_ms)
        if user is None or user.disabled or found not in _secrets(user, now_ms):
            return self._failed(request, "the user has changed meanwhile", now_ms)
        _remember(self._remembered, self._mark(request), found)
        return self._admitted(request.user, request)

    def renew(self, user: str, token: str, now_ms: int) -> LoggedIn | LoginRefused:
        """Validate a new token for a connection of `user`. now_ms: milliseconds since 1970."""
        found = self._by_token(LoginRequest("", token, "/"), now_ms)
        if isinstance(found, LoggedIn) and found.permission.user != user:
            reason = f"the new token is that of {found.permission.user!r}, not of {user!r}"
            return LoginRefused("login", reason, reason)
        return found

    def _by_certificate(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused:
        if not request.certificate_name and not request.user:
            return LoginRefused("login", NOBODY, "neither a user nor a certificate")
        name = self._certificates.get(request.certificate_name)
        if name is None or request.user not in ("", name):
            return self._failed(request, f"no password, and the certificate {request.certificate_name!r}", now_ms)
        if self._document.users[name].disabled:
            return self._failed(request, "the user of the certificate is disabled", now_ms)
        return self._admitted(name, request)

    def _by_token(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused:
        """Judge a login by a token. Failures are not counted: nobody guesses a signature, and clients that say no name
        would lock each other out. The user name beside the token is ignored, as MQTT 3.1.1 requires one."""
        if self._tokens is None:
            return _wrong(self._tokens_failure)
        try:
            holder = self._tokens.judge(request.password, now_ms)
        except TokenError as error:
            if error.is_over:
                return LoginRefused("expired", str(error), str(error))
            return _wrong(str(error))
        user = self._document.users.get(holder.user)
        if user is None:
            roles = list(dict.fromkeys(role for role in holder.roles if role in self._document.roles))
            if len(roles) != 1:
                return _wrong(f"the token names {len(roles)} roles of the file, and not one; see `tokens.roles`")
            return self._guest(holder.user, self._guest_login(roles[0], "tokens"), request, holder.ends_ms)
        if user.disabled:
            return _wrong("the user of the token is disabled")
        if user.secrets or user.certificate:
            return _wrong("the user of the token has a secret or a certificate of its own")
        return self._admitted(holder.user, request, holder.ends_ms, self._guest_login("", "tokens"))

    def _by_directory(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused | Check:
        hook = self._document.hook
        if hook is None or not _is_name(request.user):
            return self._failed(request, "no such user", now_ms)
        role, until_ms = self._answers.get(self._mark(request), ("", 0))
        if now_ms < until_ms:
            return self._guest(request.user, self._guest_login(role, "hook"), request)
        return DirectoryCheck(request, hook)

    def _answered(self, check: DirectoryCheck, answer: DirectoryAnswer, now_ms: int) -> LoggedIn | LoginRefused:
        """Judge a login by what the directory says."""
        request = check.request
        if answer.failure:
            reason = "the directory of users does not answer"
            return LoginRefused("unavailable", reason, f"{reason}: {answer.failure}")
        if not answer.role:
            return self._failed(request, "the directory refuses it", now_ms)
        if check.hook != self._document.hook or request.user in self._document.users:
            return self._failed(request, "the users have changed meanwhile", now_ms)
        if answer.seconds and answer.role in self._document.roles:
            _remember(self._answers, self._mark(request), (answer.role, now_ms + 1000 * answer.seconds))
        return self._guest(request.user, self._guest_login(answer.role, "hook"), request)

    def _guest(
        self, user: str, guest: GuestLogin, request: LoginRequest, ends_ms: int | None = None
    ) -> LoggedIn | LoginRefused:
        """Let somebody in who does not stand in the file, if there is such a role."""
        if not _is_name(user):
            return _wrong(f"{user[:64]!r} cannot be the name of a user")
        if guest.role not in self._document.roles:
            return _wrong(f"the file has no role {guest.role[:64]!r}")
        return self._admitted(user, request, ends_ms, guest)

    def _guest_login(self, role: str, source: str) -> GuestLogin:
        return GuestLogin(role, source, self._terms[source])

    def _admitted(
        self, user: str, request: LoginRequest, ends_ms: int | None = None, guest: GuestLogin | None = None
    ) -> LoggedIn | LoginRefused:
        """Let a user in whose login is right, if the client id is one of its own."""
        client_id = user + request.client_id if request.client_id.startswith("/") else request.client_id
        if owner_of(client_id) != user:
            reason = f"user {user!r} may use the client ids {user!r} and '{user}/...'"
            return LoginRefused("client_id", reason, f"the client id {client_id!r}")
        if len(client_id.encode()) > CLIENT_ID_BYTES:
            reason = f"a client id has {CLIENT_ID_BYTES} bytes at most, with the user's name"
            return LoginRefused("client_id", reason, f"a client id of {len(client_id.encode())} bytes")
        permission = self.permission(user, guest)
        assert permission is not None, "a user that is there and not disabled"
        return LoggedIn(permission, client_id, ends_ms, guest)

    def _failed(self, request: LoginRequest, logged_reason: str, now_ms: int) -> LoginRefused:
        self._failures.failed(request.user, request.address, now_ms)
        return _wrong(logged_reason)

    def _guessed(self, request: LoginRequest, logged_reason: str, now_ms: int) -> LoginRefused:
        _remember(self._known_wrong, self._mark(request), None)
        return self._failed(request, logged_reason, now_ms)

    def _mark(self, request: LoginRequest) -> bytes:
        return hmac.digest(self._key, f"{request.user}/{request.password}".encode(), "sha256")


def owner_of(client_id: str) -> str:
    """Return the user whose client id this is, where there are users."""
    return client_id.partition("/")[0]


def _wrong(logged_reason: str) -> LoginRefused:
    return LoginRefused("login", WRONG, logged_reason)


def _is_name(name: str) -> bool:
    return NAME.fullmatch(name) is not None and name not in RESERVED_NAMES


def _token_judge(document: UsersDocument) -> tuple[TokenJudge | None, str]:
    """Return the validator of tokens, or None and the reason why there is none."""
    if document.tokens is None:
        return None, "this cluster takes no tokens"
    try:
        return TokenJudge(document.tokens), ""
    except ConfigError as error:
        return None, f"no token can be validated: tokens.{error}"


def _terms_digest(document: UsersDocument, source: str) -> bytes:
    """Return a digest of the settings under which guests log in. Other keys, or `tokens.roles`, end no login."""
    terms: object = document.hook
    if source == "tokens":
        terms = document.tokens and msgspec.structs.replace(document.tokens, keys="", roles={})
    return sha256(msgspec.msgpack.encode(terms)).digest()


def _remember(memory: dict[Any, Any], key: object, value: object, most: int = REMEMBERED_MAX) -> None:
    """Put the newest behind all others, and forget the oldest if there are too many."""
    memory.pop(key, None)
    memory[key] = value
    if len(memory) > most:
        del memory[next(iter(memory))]


def _same(one: Role | None, other: Role | None) -> bool:
    return one == other and encode(one) == encode(other)  # to Python 1 and true are equal


def _secrets(user: User, now_ms: int) -> tuple[StoredSecret, ...]:
    """Return the secrets of a user whose time is not over."""
    secrets = map(parse_secret, user.secrets)
    return tuple(secret for secret in secrets if secret.until_ms is None or now_ms < secret.until_ms)
