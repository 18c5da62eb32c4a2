"""Loads the users file, so that the web process can check logins and permissions as the cluster does."""

import asyncio
import contextlib
import logging
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from actors.broker.clients.admin_client import open_admin
from actors.broker.runtime.authenticating import ask_directory
from actors.broker.storage.database import StoreError
from actors.broker.storage.shared_store import cached_document
from actors.broker.storage.stored_users import users_in_force, users_reader
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.messages import Users
from cluster.users.customers import customer_attributes, device_keys_for
from cluster.users.document import UsersDocument, encode
from cluster.users.gate import DirectoryCheck, Gate, LoggedIn, LoginRefused, LoginRequest, PasswordCheck
from cluster.users.permission import Permission
from cluster.wire.mqtt_state import GuestLogin

AGAIN_S = 60.0
"""Interval for rereading the users file even if it looks unchanged, since `chmod` does not change its timestamp."""
PENDING_MAX = 16
"""Maximum slow or failing logins in progress; further ones are refused at once. One address may use a quarter."""
REFUSAL_S = 1.0
"""Minimum duration of a refused login, so that timing does not reveal which user names exist."""
MAP_CLIENT: Final = "map"
"""The value of `{client}` with which the permissions of the map's visitors are evaluated."""
POLL_S = 1.0
REPORT_S = 1.0
"""Minimum interval between two reports of failed logins to the coordinator."""
USERS_LAG_S = 5.0
"""Time allowed for a change of the users file to take effect in the cluster."""

log = logging.getLogger("kittiwake")


class KnownUsers:
    """Keeps the web process's copy of the users file up to date.

    If the file becomes unreadable, its last valid version applies. If there is no such version, nobody has access.
    """

    def __init__(self, config: Config) -> None:
        self.names: list[str] = []
        """The users that are listed in the file, as of the last call of `gate`."""
        self.customers: tuple[str, ...] = ()
        """The attributes by which the roles distinguish customers, as of the last call of `gate`."""
        self.are_unknown = False
        """Whether nobody has access, because no version of the file could be read."""
        self._reader = users_reader(config, cached_document)
        self._expected = config.users is not None or any(port.needs_users for port in config.ports.values())
        self._gate = Gate(secrets.token_bytes(32))
        self._is_locked_out = False  # whether access is denied only because the store did not respond
        self._again_s = float("-inf")  # when the file is next read even if it looks unchanged
        self._checked_s = float("-inf")  # when the file was last examined
        self._reading = asyncio.Lock()
        self._hashing = asyncio.Lock()
        self._pending: list[str] = []  # the address of each login in progress
        self._config = config
        self._failures: Counter[str] = Counter()
        """The failed logins that are not reported yet, by error code."""
        self._reporting: asyncio.Task[None] | None = None

    @property
    def are_absent(self) -> bool:
        """Whether the last call of `gate` has found that the cluster has no users. It is false before the first."""
        return self._checked_s > float("-inf") and self._gate.is_open

    async def gate(self, age_s: float = 0.0) -> Gate:
        """Return the login and permission checker, after reloading the users file if it has changed.

        The file is not examined if that was done less than `age_s` ago.
        """
        if time.monotonic() - self._checked_s < age_s:
            return self._gate
        async with self._reading:
            now_s = asyncio.get_running_loop().time()
            try:
                if (self._expected or self._reader.exists) and (self._reader.has_changed or now_s > self._again_s):
                    self._again_s = now_s + AGAIN_S
                    self._install(await asyncio.to_thread(users_in_force, self._config, self._reader))
                elif self._is_locked_out and not self._expected and not self._reader.exists:
                    self._gate.install(Users(0, b""))  # the store responds again, and has no users
                    self._is_locked_out = self.are_unknown = False
            except KittiwakeError as error:  # `kittiwake up` and `kittiwake status` report the error
                if self._gate.is_open:  # no users were ever loaded, so the gate would admit everybody
                    self._install(UsersDocument())
                    self._is_locked_out, self.are_unknown = isinstance(error, StoreError), True
            self._checked_s = time.monotonic()
        return self._gate

    def device_keys(self, permission: Permission) -> tuple[str, ...]:
        """Return the attributes that distinguish the devices whose readings a user may receive."""
        return device_keys_for(self._config, self.customers, permission)

    async def log_in(self, gate: Gate, request: LoginRequest) -> LoggedIn | LoginRefused:
        """Authenticate a login, running its slow check if it needs one. A refusal is logged, and takes REFUSAL_S."""
        now_ms = time.time_ns() // 1_000_000
        outcome = gate.login(request, now_ms)
        if isinstance(outcome, LoggedIn):
            return outcome
        if isinstance(outcome, LoginRefused) and not request.user and not request.password:
            return outcome  # many HTTP clients send their credentials only after a first refusal
        if len(self._pending) >= PENDING_MAX or self._pending.count(request.address) >= PENDING_MAX // 4:
            self._count_failure("too_many")
            return LoginRefused("too_many", "too many logins at once; try again in a few seconds", "")
        refusal_s = time.monotonic() + REFUSAL_S
        self._pending.append(request.address)
        try:
            if isinstance(outcome, PasswordCheck):
                async with self._hashing:
                    outcome = gate.checked(outcome, await asyncio.to_thread(outcome.run), now_ms)
            elif isinstance(outcome, DirectoryCheck):
                outcome = gate.checked(outcome, await ask_directory(outcome.hook, request), now_ms)
            if isinstance(outcome, LoginRefused):
                self._count_failure(outcome.code)
                where = "the HTTP server" if request.listener else "the console"
                log.warning(
                    "%s refuses %r from %s: %s", where, request.user[:64], request.address, outcome.logged_reason
                )
                await asyncio.sleep(refusal_s - time.monotonic())
        finally:
            self._pending.remove(request.address)
        return outcome

    def _count_failure(self, code: str) -> None:
        self._failures[code] += 1
        if self._reporting is None or self._reporting.done():
            self._reporting = asyncio.create_task(self._report_failures())

    async def _report_failures(self) -> None:
        """Send the numbers of failed logins to the coordinator, because the web server has no metrics endpoint."""
        while self._failures:
            failures, self._failures = self._failures, Counter()
            with contextlib.suppress(KittiwakeError):  # without a coordinator, only the log has them
                admin = await asyncio.to_thread(open_admin, self._config)
                await admin._count_failed_logins(failures)
            await asyncio.sleep(REPORT_S)

    def _install(self, document: UsersDocument) -> None:
        self._gate.install(Users(self._gate.version + 1, encode(document)))
        self.names, self.are_unknown = list(document.users), False
        self.customers = customer_attributes(document.roles.values())


@dataclass(frozen=True, slots=True)
class Visitor:
    """The user on whose behalf the map shows data: a logged-in user, or `web.user` for everybody else."""

    users: KnownUsers
    user: str
    guest: GuestLogin | None = None
    is_logged_in: bool = False

    async def permission(self, age_s: float = 0.0) -> Permission | None:
        """Return the user's current permission, or None if it is missing or disabled. See `KnownUsers.gate`."""
        return (await self.users.gate(age_s)).permission(self.user, self.guest, MAP_CLIENT)

    async def changes(self, also: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
        """Yield once at the start, and again whenever the user's permission to receive or to read the past changes.

        A cluster's first user is such a change too, and so are other `device_keys`. Each change yields twice, because
        the cluster may apply the users file later than this process does.

        Args:
            also: Returns another value whose changes count.
        """

        async def terms() -> object:
            permission = await self.permission(POLL_S / 2)
            if permission is None:
                return also()
            return also(), permission.user, permission.receives, permission.past, self.users.device_keys(permission)

        known = await terms()
        yield
        while True:
            await asyncio.sleep(POLL_S)
            if known != (known := await terms()):
                yield
                await asyncio.sleep(USERS_LAG_S)
                yield
