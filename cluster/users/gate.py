"""Authenticate logins for all client protocols.

`Gate.login` returns LoggedIn or LoginRefused immediately, or a slow Check. The caller runs the check and passes its
result to `Gate.checked`.

    user                                                   authenticates with
    listed in the users file, with a secret or certificate only that secret or certificate
    listed in the users file, with neither                 a token
    listed in the users file as `anonymous`                nothing
    `kittiwake`, for the cluster's own clients             the secret that is derived from the cluster's
    not listed (a guest)                                   a token, a password that the directory accepts, or a
                                                           certificate if the file has a `certificates` section

The cluster's own secret also opens the queue of a listed user's sink, so that a wrong `password_file` loses nothing.

A token or the directory can therefore never impersonate a user who has a secret.

A login lasts while `Gate.current` returns a permission for it. That is the one place that checks its user, secret,
token key and certificate again. Whatever holds a login asks after `install`, after a change of `trust`, and when a
secret or a certificate expires. State that outlives a login, such as a durable session, asks `Gate.has_removed`.

A guest's role belongs to the login and not to the name, because two tokens for one subject may name different roles.
The caller stores `LoggedIn.guest` with the connection and passes it to `permission`.

Verifying a user-chosen password takes a third of a second. After a success, the gate caches an HMAC of the name and
password for as long as the users file contains that password's hash. A password counts as a failed guess until it has
passed, because a guesser need not wait for the check: a cached password would have been accepted at once.

All failed logins get the same message, which prevents user enumeration. The caller makes them take the same time.
"""

import hmac
import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from cluster.config.sinks import sink_of
from cluster.errors import ConfigError
from cluster.messages import SDK_LISTENER, ClientCertificate, TrustChanged, Users
from cluster.mqtt.client_ids import CLIENT_ID_BYTES, shortened
from cluster.users.budgets import FailedLogins
from cluster.users.directory import DirectoryAnswer, Hook
from cluster.users.document import Role, User, UsersDocument, decode, encode
from cluster.users.names import (
    INTERNAL_USER,
    NAME,
    client_name,
    owner_of,
    prefix_of,
    unlisted_name_error,
    user_name_error,
)
from cluster.users.permission import EVERYTHING_ALLOWED, INTERNAL_PERMISSION, Permission, permission_in
from cluster.users.secrets import StoredSecret, parse_secret
from cluster.users.template import CLIENT, uses_client
from cluster.users.tokens import TokenError, TokenValidator
from cluster.users.verified import VerifiedPasswords
from cluster.wire.mqtt_state import GuestLogin
from cluster.wire.results import ACKNOWLEDGER

WRONG: Final = "the name or the secret is wrong"
NOBODY: Final = "this cluster has users: log in with a user name and password"
REMEMBERED_MAX: Final = 100_000
"""Maximum entries in each cache of permissions, password checks and directory responses. The oldest go first."""
EXPIRY_BATCH_MS: Final = 2000
"""Certificates that expire within this time are found by one pass over the connections."""
_NO_AUDIENCE: Final = "the token has no `aud` claim; let the issuer add the value of `tokens.audience`"
CLIENT_NAME_BYTES: Final = 63
"""The length up to which an MQTT client id is never shortened.

Longer ids may be shortened to leave space for the user name prefix.
"""


@dataclass(frozen=True, slots=True)
class LoginRequest:
    """A client's login credentials. Missing values are empty strings."""

    user: str
    password: str = field(repr=False)
    """A generated secret, a password or a token."""
    client_id: str
    """The requested client id. One that starts with "/" is prefixed with the user name."""
    address: str = ""
    certificate_name: str = ""
    """The name in the client's verified TLS certificate."""
    listener: str = ""
    """The name of the listener that accepted the client, or "" for the web console."""


class LoggedIn(NamedTuple):
    """A successful login, with the effective client id."""

    permission: Permission
    client_id: str
    ends_ms: int | None = None
    """When the login expires, in Unix milliseconds, or None for never."""
    guest: GuestLogin | None = None
    """The role of a user who is not listed in the users file, otherwise None.

    It is granted by a token, the external user directory or the `certificates` section.
    """
    is_anonymous: bool = False
    listener: str = ""
    proof: bytes | str = b""
    """The digest of the listed secret, or the name in the listed certificate, with which the user has logged in."""
    token_key: bytes = b""  # `TokenHolder.key`
    certificate: ClientCertificate | None = None  # that of its TLS connection, whether or not it names the user


class LoginRefused(NamedTuple):
    """A failed login. The client receives `code` and `reason`, whereas `logged_reason` goes only to the log."""

    code: str
    reason: str
    logged_reason: str


ENDED: Final = LoginRefused("login", "this user is no longer allowed to connect", "")
REPLACED: Final = LoginRefused("expired", "the secret of this login has been replaced", "")
"""As after an expired token, a client that gets its password from a function logs in again."""
KEY_REMOVED: Final = LoginRefused("expired", "the key that has signed this login's token has been removed", "")


@dataclass(frozen=True, slots=True)
class PasswordCheck:
    """A slow password verification, to be run outside the event loop."""

    request: LoginRequest
    secrets: tuple[StoredSecret, ...]

    def run(self) -> StoredSecret | None:
        """Return the stored hash that matches the password, or None. Takes 0.3 s per hash and releases the GIL."""
        return next((secret for secret in self.secrets if secret.matches(self.request.password)), None)

    def repeats(self, other: object) -> bool:
        """Return whether another check verifies the same password against the same hashes."""
        return (
            isinstance(other, PasswordCheck)
            and other.secrets == self.secrets
            and hmac.compare_digest(other.request.password.encode(), self.request.password.encode())
        )


@dataclass(frozen=True, slots=True)
class KnownResult:
    """A password check that returns the known result of an identical check."""

    result: object

    def run(self) -> object:
        return self.result


@dataclass(frozen=True, slots=True)
class DirectoryCheck:
    """A request to the external user directory. Its result is a DirectoryAnswer, or None if it was not sent."""

    request: LoginRequest
    hook: Hook = field(repr=False)


Check = PasswordCheck | DirectoryCheck


class Gate:
    """Authenticates logins and resolves permissions, using the latest copy of the users file."""

    def __init__(self, key: bytes = b"") -> None:
        """Start without access control until users are installed. `key` is a secret HMAC key for caching passwords."""
        self.version = 0
        """The version of the installed copy of the users file, or 0 before the first."""
        self.is_open = True
        """Whether the cluster has no users, and therefore no access control."""
        self.identity_listeners: Collection[str] = ()
        """The listeners on which the client certificate replaces the user name and password."""
        self.internal_secret: StoredSecret | None = None
        """The secret of INTERNAL_USER, or None if that user cannot log in."""
        self.edited: set[str] = set()
        """The users whose entry the last `install` has changed or removed."""
        self._expiries: list[tuple[int, str]] = []  # (Unix ms, user) of the secrets that expire, the latest first
        self.trust: dict[str, TrustChanged] = {}
        """The latest of each port, by its setting."""
        self._certificate_ends_ms = math.inf  # the earliest expiry of a certificate that has passed `withdrawn`
        self.key = key
        self._document = UsersDocument()
        self._tokens: TokenValidator | None = None
        self._tokens_failure = ""  # why `_tokens` is None
        self._permissions: dict[tuple[str, str, str], Permission] = {}  # by (user, role, client)
        self._per_client: dict[str, bool] = {}  # whether each role has the placeholder `{client}`
        self._anonymous: dict[str, User] = {}  # the enabled anonymous users, by name
        self._certificates: dict[str, str] = {}  # user names by certificate name
        self._terms: dict[str, bytes] = {}  # the `_terms_digest` of each section that admits guests
        self._known_wrong: dict[bytes, None] = {}  # HMACs of credentials that failed since the last `install`
        self._unchecked: dict[bytes, str] = {}  # HMACs of credentials that await a check, and the address charged
        self.verified = VerifiedPasswords()
        self._answers: dict[bytes, tuple[str, int]] = {}  # cached directory responses: (role, expiry in ms)
        self._failures = FailedLogins()

    # Users and permissions

    def install(self, users: Users) -> set[str]:
        """Install new users, and return the names of those who were added or removed or whose permission changed.

        The result includes "" if access control was switched on or off. It excludes guests, so the caller must call
        `permission` again for each connected guest.
        """
        former, was_open, before = self._document, self.is_open, self._rights()
        self.version = users.version
        self.is_open = not users.document
        self._document = document = decode(users.document) if users.document else UsersDocument()
        self._certificates = {user.certificate: name for name, user in document.users.items() if user.certificate}
        self._anonymous = {name: user for name, user in document.users.items() if user.anonymous and not user.disabled}
        self.edited = {name for name, user in former.users.items() if user != document.users.get(name)}
        expiring = ((text, name) for name, user in document.users.items() for text in user.secrets if " until " in text)
        self._expiries = sorted(((parse_secret(text).until_ms or 0, name) for text, name in expiring), reverse=True)
        self._per_client.clear()
        self._tokens, self._tokens_failure = _token_validator(document)
        self._terms = {source: _terms_digest(document, source) for source in ("tokens", "hook", "certificates")}
        # A secret that was wrong may be right in the new file.
        self._known_wrong.clear()
        if former.hook != document.hook:
            self._answers.clear()
        roles = former.roles.keys() | document.roles.keys()
        edited_roles = {role for role in roles if not _same(former.roles.get(role), document.roles.get(role))}
        listed = {name: (user.attributes, user.identity) for name, user in document.users.items()}
        # A cached permission stays valid unless its role, or its user's attributes or identity, have changed.
        self._permissions = {
            key: one
            for key, one in self._permissions.items()
            if one.role not in edited_roles and (one.attributes, one.identity) == listed.get(one.user, ({}, ""))
        }
        if was_open != self.is_open:
            return {"", *former.users, *document.users}
        after = self._rights()
        # Credentials are not compared, because a new secret changes no permission. Those users are in `edited`.
        return {
            name for name in before | after if before.get(name) != after.get(name) or after[name].role in edited_roles
        }

    def _rights(self) -> dict[str, User]:
        """Return each enabled user in the users file, without the credentials."""
        return {
            name: User(role=user.role, attributes=user.attributes, id=user.identity)
            for name, user in self._document.users.items()
            if not user.disabled
        }

    def take_expired(self, now_ms: int) -> set[str]:
        """Return the users of whom a secret has expired since the last call, or before the last `install`."""
        users = set()
        while self._expiries and self._expiries[-1][0] <= now_ms:
            users.add(self._expiries.pop()[1])
        return users

    def take_expired_certificates(self, now_ms: int) -> bool:
        """Return whether a certificate has expired. The caller must then check all logins that have one."""
        if now_ms <= self._certificate_ends_ms + EXPIRY_BATCH_MS:
            return False
        self._certificate_ends_ms = math.inf
        return True

    def next_expiry_ms(self) -> float:
        """Return the Unix time at which `take_expired` or `take_expired_certificates` next has something to report."""
        secret_ms = self._expiries[-1][0] if self._expiries else math.inf
        return min(secret_ms, self._certificate_ends_ms + EXPIRY_BATCH_MS + 1)

    def withdrawn(self, certificate: ClientCertificate | None, now_ms: int) -> LoginRefused | None:
        """Return why a certificate that has passed its handshake would fail one now, or None."""
        if certificate is None:
            return None
        trust = self.trust.get(certificate.setting)
        if trust is not None and not trust.revoked.isdisjoint(certificate.ids):
            reason = "the client's certificate has been revoked"
        elif trust is not None and certificate.authority and certificate.authority not in trust.authorities:
            reason = "the authority of the client's certificate is no longer trusted"
        elif now_ms > certificate.ends_ms:
            reason = "the client's certificate has expired"
        else:
            self._certificate_ends_ms = min(self._certificate_ends_ms, certificate.ends_ms)
            return None
        return LoginRefused("login", reason, reason)

    def current(self, login: LoggedIn, now_ms: int) -> Permission | LoginRefused:
        """Return a login's permission at `now_ms` (Unix milliseconds), or why the login has ended.

        The expiry of a token is left to the caller, which may renew it.
        """
        if (withdrawn := self.withdrawn(login.certificate, now_ms)) is not None:
            return withdrawn
        if self.is_open:
            return EVERYTHING_ALLOWED
        user, proof = login.permission.user, login.proof
        permission = self.permission(user, login.guest, client_name(login.client_id))
        if permission is None or self.has_removed(user, login.permission.identity):
            return ENDED
        if login.token_key and self._tokens is not None and login.token_key not in self._tokens.digests:
            return KEY_REMOVED
        if (entry := self._document.users.get(user)) is None:
            return permission
        if not entry.may_use(login.listener) or (login.is_anonymous and not entry.anonymous):
            return ENDED
        if isinstance(proof, str):  # a certificate's name; a secret's digest is bytes
            return permission if proof == entry.certificate else ENDED
        return permission if not proof or any(one.digest == proof for one in _secrets(entry, now_ms)) else REPLACED

    def permission(self, user: str, guest: GuestLogin | None = None, client: str = "") -> Permission | None:
        """Return a login's current permission, or None if the login is no longer valid.

        Args:
            guest: The login's `LoggedIn.guest`, which may come from another process.
            client: The client id without its user prefix, for roles with the placeholder `{client}`.
        """
        if self.is_open:
            return EVERYTHING_ALLOWED
        if user == INTERNAL_USER:
            return INTERNAL_PERMISSION
        role = self._role(user, guest)
        if role not in self._document.roles:
            return None
        role_settings = self._document.roles[role]
        if role not in self._per_client:
            in_set = any(isinstance(value, str) and CLIENT in value for value in role_settings.set.values())
            self._per_client[role] = in_set or uses_client(role_settings.publish) or uses_client(role_settings.receive)
        key = user, role, client if self._per_client[role] else ""
        permission = self._permissions.get(key)
        if permission is None:
            permission = permission_in(self._document, user, role, key[2])
            _remember(self._permissions, key, permission)
        return permission

    def owner_permission(self, client_id: str, guest: GuestLogin | None) -> Permission | None:
        """Return the current permission of the session with this client id, or None if its login is no longer valid."""
        return self.permission(owner_of(client_id), guest, client_name(client_id))

    def _role(self, user: str, guest: GuestLogin | None) -> str:
        """Return the name of a login's role, or "" if the login would now be refused."""
        entry = self._document.users.get(user)
        if guest is not None:
            if guest.terms != self._terms.get(guest.source):  # the section that admitted the guest has changed
                return ""
            if entry is None:
                return guest.role
            if guest.source != "tokens" or entry.has_own_login:
                return ""  # the name now belongs to a user in the file
        return "" if entry is None or entry.disabled else entry.role

    def has_removed(self, user: str, identity: str) -> bool:
        """Return whether the user with this `Permission.identity` is gone, so that its state must be deleted.

        A disabled user is not. Nor is anybody while the list is empty, which stands for a file that cannot be read.
        """
        document = self._document
        is_listing = bool(document.users) or document.has_guests
        return is_listing and user not in ("", INTERNAL_USER) and document.has_removed(user, identity)

    @property
    def takes_tokens(self) -> bool:
        """Whether clients may log in with tokens, which are longer than secrets."""
        return self._document.tokens is not None

    # Logins

    def login(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused | Check:
        """Authenticate a login at `now_ms` (Unix milliseconds), or return the slow check that it needs."""
        if self.is_open:
            return LoggedIn(EVERYTHING_ALLOWED, request.client_id)
        may_be_internal = request.user == INTERNAL_USER or sink_of(request.client_id) is not None
        if may_be_internal and self.internal_secret and self.internal_secret.matches(request.password):
            # A refusal must end here too, or the directory would be sent the cluster's secret.
            if self.permission(request.user) is None:
                return _wrong("the sink's user is not in the users file, or is disabled")
            return self._admitted(request.user, request)
        # On such a listener only the certificate identifies the client, whatever name and password it sends.
        if request.listener in self.identity_listeners:
            return self._by_certificate(replace(request, user="", password=""), now_ms)
        # A JWT has three parts, and its first is a JSON object in base64, which begins with "eyJ".
        if self.takes_tokens and request.password.startswith("eyJ") and request.password.count(".") == 2:
            return self._by_token(request, now_ms)
        if (anonymous := self._anonymous_user(request)) is not None:
            return self._anonymously(anonymous, request)
        user = self._document.users.get(request.user)
        if not request.password and (request.certificate_name or user is None or not _may_be_empty(user, now_ms)):
            return self._by_certificate(request, now_ms)
        # From here on a password is being tried. The limit is checked before the user is, so that it reveals nothing
        # about which users exist.
        if not self._failures.may_try(request.user, request.address, now_ms):
            return _wrong("too many failed logins from its address")
        if user is None:
            return self._by_directory(request, now_ms)
        if user.disabled:
            return self._failed(request, "the user is disabled", now_ms)
        if not user.may_use(request.listener):
            return _wrong(_other_listener(request))
        if self._known_wrong and self._mark(request) in self._known_wrong:
            # A repeated secret is not a new guess. Counting it would let a stale device lock out others at its address.
            return _wrong("the same wrong secret as before")
        secrets = _secrets(user, now_ms)
        # Generated secrets have a fast hash, and are checked here. A chosen password is left to the caller's slow
        # check, unless it has passed that check before.
        for secret in secrets:
            if not secret.is_slow and secret.matches(request.password):
                return self._admitted(request.user, request, proof=secret.digest)
        slow = tuple(secret for secret in secrets if secret.is_slow)
        if not slow:
            _remember(self._known_wrong, self._mark(request), None)
            return self._failed(request, "the secret is wrong or has expired", now_ms)
        check = PasswordCheck(request, slow)
        if (known := self.cached_result(check)) is not None:
            return self._passed(request, known)
        if (mark := self._mark(request)) not in self._unchecked:
            _remember(self._unchecked, mark, request.address)
            self._failures.failed(request.user, request.address, now_ms)
        return check

    def cached_result(self, check: PasswordCheck) -> StoredSecret | None:
        """Return the stored hash that the password is known to match, or None."""
        return next(
            (one for one in check.secrets if self.fingerprint(check.request, one.digest) in self.verified), None
        )

    def fingerprint(self, request: LoginRequest, digest: bytes) -> bytes:
        return hmac.digest(self._mark(request), digest, "sha256")

    def _passed(self, request: LoginRequest, secret: StoredSecret) -> LoggedIn | LoginRefused:
        if (address := self._unchecked.pop(self._mark(request), None)) is not None:
            self._failures.refund(request.user, address)
        return self._admitted(request.user, request, proof=secret.digest)

    def checked(self, check: Check, found: Any, now_ms: int) -> LoggedIn | LoginRefused:
        """Complete a login, given the result `found` of its password hash check or user directory request."""
        request = check.request
        if self.is_open:
            return LoggedIn(EVERYTHING_ALLOWED, request.client_id)
        if isinstance(check, DirectoryCheck):
            return self._answered(check, found or DirectoryAnswer(failure="it was not asked"), now_ms)
        user = self._document.users.get(request.user)
        if found is None:
            self._unchecked.pop(self._mark(request), None)
            if user is not None and all(one in check.secrets for one in _secrets(user, now_ms)):
                _remember(self._known_wrong, self._mark(request), None)
            return _wrong("the password is wrong")
        if user is None or user.disabled or found not in _secrets(user, now_ms):
            return _wrong("the user has changed meanwhile")
        self.verified.add([self.fingerprint(request, found.digest)])
        return self._passed(request, found)

    def renew(
        self, user: str, token: str, now_ms: int, client: str = "", listener: str = ""
    ) -> LoggedIn | LoginRefused:
        """Validate a new token for a connection of `user` at `now_ms` (Unix milliseconds)."""
        outcome = self._by_token(LoginRequest("", token, f"/{client}", listener=listener), now_ms)
        if isinstance(outcome, LoggedIn) and outcome.permission.user != user:
            reason = f"the new token is that of {outcome.permission.user!r}, not of {user!r}"
            return LoginRefused("login", reason, reason)
        return outcome

    def _anonymous_user(self, request: LoginRequest) -> str | None:
        """Return the anonymous user of the request's listener, or None if the request must be authenticated."""
        name = next((name for name, user in self._anonymous.items() if user.may_use(request.listener)), None)
        if name is None or not request.listener:
            return None
        shows_certificate = request.certificate_name and not request.password
        if shows_certificate and (
            request.certificate_name in self._certificates or self._admits_any_certificate(request)
        ):
            return None
        if request.user in ("", name):
            return name
        claimed = self._document.users.get(request.user)
        # An unlisted name is unknown unless a directory may know it. So is a listed one that may not use this listener.
        is_unknown = self._document.hook is None if claimed is None else not claimed.may_use(request.listener)
        return name if is_unknown and self._anonymous[name].anonymous == "any-name" else None

    def _anonymously(self, user: str, request: LoginRequest) -> LoggedIn | LoginRefused:
        if request.client_id.partition("/")[0] not in ("", prefix_of(user)):
            request = replace(request, client_id=f"/{request.client_id}")  # an SDK client cannot know the user's name
        outcome = self._admitted(user, request)
        return outcome._replace(is_anonymous=True) if isinstance(outcome, LoggedIn) else outcome

    def _admits_any_certificate(self, request: LoginRequest) -> bool:
        section = self._document.certificates
        return section is not None and (not section.listeners or request.listener in section.listeners)

    def _by_certificate(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused:
        if not request.certificate_name and not request.user:
            return LoginRefused("login", NOBODY, "neither a user nor a certificate")
        name = self._certificates.get(request.certificate_name)
        if name is None and self._admits_any_certificate(request) and request.user in ("", request.certificate_name):
            return self._unlisted_certificate(request)
        if name is None or request.user not in ("", name):
            return self._failed(request, f"no password, and the certificate {request.certificate_name!r}", now_ms)
        if self._document.users[name].disabled:
            return self._failed(request, "the user of the certificate is disabled", now_ms)
        return self._admitted(name, request, proof=request.certificate_name)

    def _unlisted_certificate(self, request: LoginRequest) -> LoggedIn | LoginRefused:
        name, section = request.certificate_name, self._document.certificates
        assert section is not None, "no `certificates` section"
        if fault := unlisted_name_error(name):
            return _wrong(f"the certificate's name {name[:64]!r} cannot be the name of a user: {fault}")
        if name in self._document.users:
            return _wrong(f"the user {name!r} does not log in with this certificate")
        return self._admitted(name, request, guest=self._guest_login(section.role, "certificates"))

    def _by_token(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused:
        """Authenticate a login by its token.

        The supplied user name is ignored, because MQTT 3.1.1 forces clients to send one. Failures are not rate-limited:
        signatures cannot be guessed, and nameless clients would lock each other out.
        """
        if self._tokens is None:
            return _wrong(self._tokens_failure)
        try:
            holder = self._tokens.validate(request.password, now_ms)
        except TokenError as error:
            if error.is_over:
                return LoginRefused("expired", str(error), str(error))
            if error.lacks_audience:  # any service that had received such a token could log in with it
                return LoginRefused("login", _NO_AUDIENCE, _NO_AUDIENCE)
            return _wrong(str(error))
        user = self._document.users.get(holder.user)
        if user is None:
            if fault := unlisted_name_error(holder.user):
                reason = f"the token's {holder.user[:64]!r} cannot be the name of a user: {fault}"
                return LoginRefused("login", reason, reason)
            roles = list(dict.fromkeys(role for role in holder.roles if role in self._document.roles))
            if len(roles) != 1:
                return _wrong(f"the token names {len(roles)} roles of the file, and not one; see `tokens.roles`")
            outcome = self._guest(holder.user, self._guest_login(roles[0], "tokens"), request, holder.ends_ms)
        elif user.disabled:
            return _wrong("the user of the token is disabled")
        elif user.has_own_login:
            return _wrong("the user of the token has a secret or a certificate of its own")
        else:
            outcome = self._admitted(holder.user, request, holder.ends_ms, self._guest_login("", "tokens"))
        return outcome._replace(token_key=holder.key) if isinstance(outcome, LoggedIn) else outcome

    def _by_directory(self, request: LoginRequest, now_ms: int) -> LoggedIn | LoginRefused | Check:
        hook = self._document.hook
        if hook is None or not _is_name(request.user):
            return self._failed(request, "no such user", now_ms)
        role, until_ms = self._answers.get(self._mark(request), ("", 0))
        if now_ms < until_ms:
            return self._guest(request.user, self._guest_login(role, "hook"), request)
        return DirectoryCheck(request, hook)

    def _answered(self, check: DirectoryCheck, answer: DirectoryAnswer, now_ms: int) -> LoggedIn | LoginRefused:
        """Complete a login with the directory's response."""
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
        """Admit a user who is not in the users file, if the role exists."""
        if guest.role not in self._document.roles:
            return _wrong(f"the file has no role {guest.role[:64]!r}")
        return self._admitted(user, request, ends_ms, guest)

    def _guest_login(self, role: str, source: str) -> GuestLogin:
        return GuestLogin(role, source, self._terms[source])

    def _admitted(
        self,
        user: str,
        request: LoginRequest,
        ends_ms: int | None = None,
        guest: GuestLogin | None = None,
        proof: bytes | str = b"",
    ) -> LoggedIn | LoginRefused:
        """Admit an authenticated user, if the user may use the listener and owns the requested client id."""
        entry, prefix = self._document.users.get(user), prefix_of(user)
        if entry is not None and not entry.may_use(request.listener):
            return _wrong(_other_listener(request))
        client_id = prefix + request.client_id if request.client_id.startswith("/") else request.client_id
        if client_id.partition("/")[0] != prefix and (user, client_id) != (INTERNAL_USER, ACKNOWLEDGER):
            reason = f"user {user!r} may use the client ids {prefix!r} and '{prefix}/...'"
            return LoginRefused("client_id", reason, f"the client id {client_id!r}")
        if request.listener not in ("", SDK_LISTENER) and client_id != prefix:  # firmware dictates an MQTT client id
            space = max(CLIENT_ID_BYTES - len(prefix.encode()) - 1, CLIENT_NAME_BYTES)
            client_id = f"{prefix}/{shortened(client_name(client_id), space)}"
        elif len(client_id.encode()) > CLIENT_ID_BYTES:
            reason = f"a client id has {CLIENT_ID_BYTES} bytes at most, with the user's name"
            return LoginRefused("client_id", reason, f"a client id of {len(client_id.encode())} bytes")
        permission = self.owner_permission(client_id, guest)
        assert permission is not None, "a user that is there and not disabled"
        return LoggedIn(permission, client_id, ends_ms, guest, listener=request.listener, proof=proof)

    def _failed(self, request: LoginRequest, logged_reason: str, now_ms: int) -> LoginRefused:
        self._failures.failed(request.user, request.address, now_ms)
        return _wrong(logged_reason)

    def _mark(self, request: LoginRequest) -> bytes:
        """Return the HMAC of the user name and password, which the caches store in place of the password."""
        return hmac.digest(self.key, f"{prefix_of(request.user)}/{request.password}".encode(), "sha256")


def _other_listener(request: LoginRequest) -> str:
    return f"the user's `listeners` do not include {request.listener or 'the web console'}"


def _may_be_empty(user: User, now_ms: int) -> bool:
    """Return whether the user might have an empty password.

    That is possible if one of the passwords was stored without a minimum length.
    """
    return any(secret.is_weak or secret.iterations is not None for secret in _secrets(user, now_ms))


def _wrong(logged_reason: str) -> LoginRefused:
    return LoginRefused("login", WRONG, logged_reason)


def _is_name(name: str) -> bool:
    return NAME.fullmatch(name) is not None and not user_name_error(name)


def _token_validator(document: UsersDocument) -> tuple[TokenValidator | None, str]:
    """Return the token validator, or None and the reason why tokens cannot be validated."""
    if document.tokens is None:
        return None, "this cluster does not accept tokens"
    try:
        return TokenValidator(document.tokens), ""
    except ConfigError as error:
        return None, f"no token can be validated: tokens.{error}"


def _terms_digest(document: UsersDocument, source: str) -> bytes:
    """Return a hash of one authentication section of the users file.

    `source` names the section. A changed hash ends the logins that the section granted.
    """
    terms: object = getattr(document, source)
    if source == "tokens":
        terms = document.tokens and msgspec.structs.replace(document.tokens, keys="", roles={})
    return sha256(msgspec.msgpack.encode(terms)).digest()


def _remember(memory: dict[Any, Any], key: object, value: object) -> None:
    memory.pop(key, None)
    memory[key] = value
    if len(memory) > REMEMBERED_MAX:
        del memory[next(iter(memory))]


def _same(one: Role | None, other: Role | None) -> bool:
    return one == other and encode(one) == encode(other)  # compare the encodings too, because 1 == True


def _secrets(user: User, now_ms: int) -> tuple[StoredSecret, ...]:
    secrets = map(parse_secret, user.secrets)
    return tuple(secret for secret in secrets if secret.until_ms is None or now_ms < secret.until_ms)
