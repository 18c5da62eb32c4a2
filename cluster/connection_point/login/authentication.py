"""Authenticates clients before their login.

    Hello        the gate (`cluster/users/gate.py`) accepts the client, refuses it, or requests a slow check
    slow check   the shell runs it (Authenticate); the client's frames wait for the result (Authenticated)
    refusal      is sent on the first Tick that is at least a second after the Hello
    renewal      a new token of the same user extends the login; an invalid token changes nothing
    review       after a change of the users, or the expiry of a secret, each login gets its new permission or ends

Password checks wait in a queue, which `client_limits.waiting_clients` bounds, and run on one thread per core. A client
that leaves the queue costs no hash. Devices that share a login share one check, and all connection points learn of
each success (`cluster/users/verified.py`).

The delay slows down guessing, and makes an unknown user name take as long as a wrong secret. Refusals are sent in the
order of the Hellos, so a slow password check delays all of them and does not reveal which users have a password.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from cluster.connection_point.clients.connections import TOKEN_FRAME_BYTES, Connections
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import LOGINS_FOR, Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.traces import trace_event
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import (
    COORDINATOR_PEER,
    MAIN_LISTENER,
    SDK_LISTENER,
    Authenticate,
    Authenticated,
    PasswordsVerified,
    Send,
    TrustChanged,
    Users,
)
from cluster.users.directory import DirectoryAnswer
from cluster.users.gate import (
    Check,
    DirectoryCheck,
    Gate,
    KnownResult,
    LoggedIn,
    LoginRefused,
    LoginRequest,
    PasswordCheck,
)
from cluster.users.names import holds_backlog
from cluster.users.permission import Permission
from cluster.wire import frames
from cluster.wire.frames import Bye

REFUSED_MS = 1000
"""How long after a client's Hello frame a refused login is answered, which slows down password guessing."""
DIRECTORY_CHECKS_MAX = 32
DIRECTORY_MS = 2000
"""Timeout for the directory service's response."""
TOO_MANY = LoginRefused("too_many", "too many logins are being checked", "too many logins are being checked")
TOO_LONG = LoginRefused("too_large", "the token is too long", "the token is too long")


@dataclass(slots=True)
class Attempt:
    """A login that is still being checked, or whose refusal has not been sent yet."""

    hello: frames.Hello = field(repr=False)
    began_ms: int
    """When the login request arrived, on the connection point's own clock."""
    time_ms: int  # the same moment in Unix time
    check: Check | None = None  # the slow check, if any: a password hash, or a request to the user directory
    bye: Bye | None = None
    """The refusal to send; None while the credentials are still being checked."""
    followers: list[int] = field(default_factory=list)
    """Later connections with the same user name and password, which wait for the result of this attempt's check."""


class Authentication:
    """Checks the credentials of logins and token renewals."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        gate: Gate,
        connections: Connections,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        self._gate = gate
        self._connections = connections
        self._attempts: dict[int, Attempt] = {}
        """All attempts by connection number, oldest first. An undecided one is also in one of the next three."""
        self._checking: dict[int, Attempt] = {}
        """Login attempts whose credential check is pending, including those whose client has disconnected."""
        self._following: dict[int, Attempt] = {}
        """Login attempts that wait for the password check of another attempt."""
        self._queued: dict[int, PasswordCheck] = {}
        """The password checks that wait for a thread, oldest first."""
        self.hashing_threads = 1
        """How many passwords this machine can hash at once. Its connection points divide them."""

    def authenticate(self, connection: Connection, hello: frames.Hello) -> frames.Hello | None:
        """Check a login. Return its Hello frame with the effective client id, or None if refused or pending."""
        # The files may have changed since the handshake.
        if (withdrawn := self._gate.withdrawn(connection.certificate, self._clock.time_us // 1000)) is not None:
            self._connections.refuse(connection, Bye(withdrawn.code, withdrawn.reason))
            return None
        if self._gate.is_open:
            return hello
        request = LoginRequest(
            hello.user,
            hello.password,
            hello.client_id,
            connection.address,
            connection.certificate_name,
            _listener(connection),
        )
        time_ms = connection.now_us // 1000
        outcome = self._gate.login(request, time_ms)
        attempt = Attempt(hello, self._clock.now_ms, time_ms)
        if isinstance(outcome, LoggedIn):
            return self._accept(connection, attempt, outcome)
        connection.is_authenticating = True
        self._attempts[connection.number] = attempt
        if self._hits_directory_limit(outcome):
            outcome = TOO_MANY
        if isinstance(outcome, LoginRefused):
            self._schedule_refusal(connection, attempt, outcome)
            return None
        attempt.check = outcome
        if isinstance(outcome, DirectoryCheck):
            self._start(connection.number, outcome)
        elif (first := self._attempt_with_same_check(outcome)) is not None:
            self._follow(connection.number, first)
        else:
            self._queued[connection.number] = outcome
            self._start_queued()
        return None

    def _start(self, number: int, check: Check | KnownResult) -> None:
        self._checking[number] = self._attempts[number]
        self._out.append(Authenticate(number, check))

    def _follow(self, number: int, first: Attempt) -> None:
        self._following[number] = self._attempts[number]
        first.followers.append(number)

    def _start_queued(self) -> None:
        connection_points_here = 1 + sum(map(self._membership.is_beside, self._membership.others))
        while self._queued and self._count_running(PasswordCheck) * connection_points_here < self.hashing_threads:
            check = self._queued.pop(number := next(iter(self._queued)))
            known = self._gate.cached_result(check)  # another connection point may have verified it meanwhile
            self._start(number, check if known is None else KnownResult(known))
            for later in [later for later, other in self._queued.items() if check.repeats(other)]:
                del self._queued[later]
                self._follow(later, self._attempts[number])

    def _attempt_with_same_check(self, check: PasswordCheck) -> Attempt | None:
        return next((one for one in self._checking.values() if check.repeats(one.check)), None)

    def _hits_directory_limit(self, outcome: LoginRefused | Check) -> bool:
        """Return whether the client must retry later because too many requests to the directory are pending.

        This also applies to logins refused without a check. Otherwise the response would reveal which users are listed.
        """
        is_affected = (
            outcome.code == "login" if isinstance(outcome, LoginRefused) else isinstance(outcome, DirectoryCheck)
        )
        return is_affected and self._count_running(DirectoryCheck) >= DIRECTORY_CHECKS_MAX

    def _count_running(self, kind: type[Check]) -> int:
        return sum(isinstance(attempt.check, kind) for attempt in self._checking.values())

    def authenticated(self, event: Authenticated) -> tuple[Connection, frames.Hello] | None:
        """Handle the result of a slow credential check. If it passed, return the connection and its Hello frame."""
        attempt = self._checking.pop(event.connection, None) or self._following.pop(event.connection)
        # The followers get the result as separate events, so that many logins do not stall the connected clients.
        self._out.extend(Authenticate(number, KnownResult(event.result)) for number in attempt.followers)
        outcome = self._outcome_of(attempt, event.result)
        if isinstance(attempt.check, PasswordCheck) and (known := self._gate.cached_result(attempt.check)):
            fingerprint = self._gate.fingerprint(attempt.check.request, known.digest)
            self._out.append(Send(COORDINATOR_PEER, PasswordsVerified([fingerprint])))
        self._start_queued()
        connection = self._table.connections.get(event.connection)
        if connection is None or attempt.bye is not None:
            return None  # the gate has cached the result for the client's next attempt
        outcome = self._gate.withdrawn(connection.certificate, self._clock.time_us // 1000) or outcome
        if isinstance(outcome, LoginRefused):
            self._schedule_refusal(connection, attempt, outcome)
            return None
        del self._attempts[connection.number]
        connection.is_authenticating = False
        return connection, self._accept(connection, attempt, outcome)

    def _outcome_of(self, attempt: Attempt, result: object) -> LoggedIn | LoginRefused:
        assert attempt.check is not None, "an attempt without a check"
        time_ms = attempt.time_ms + self._clock.now_ms - attempt.began_ms
        return self._gate.checked(attempt.check, result, time_ms)

    def _accept(self, connection: Connection, attempt: Attempt, login: LoggedIn) -> frames.Hello:
        """Record the client's identity on the connection, and return its Hello without the password."""
        connection.log_in(login, clock_offset_ms=attempt.began_ms - attempt.time_ms)
        connection.is_renamed = login.client_id != attempt.hello.client_id
        return msgspec.structs.replace(attempt.hello, client_id=login.client_id, password="")

    def renew(self, connection: Connection, token: str) -> frames.TokenRenewed:
        """Validate a new token for a connection, and return the answer."""
        now_ms, user = self._clock.now_ms, connection.permission.user
        if connection.ends_ms is None:
            return frames.TokenRenewed(None, "this login is not by a token")
        time_ms = max(connection.now_us, self._clock.time_us) // 1000  # the frame may have waited
        outcome: LoggedIn | LoginRefused = TOO_LONG
        if len(token) <= TOKEN_FRAME_BYTES:
            outcome = self._gate.renew(user, token, time_ms, connection.client_name, _listener(connection))
        if isinstance(outcome, LoginRefused):
            self._connections.refusal_log.write(
                f"token refused: user {user!r}", connection.address, outcome.logged_reason
            )
            return frames.TokenRenewed(connection.ends_in_ms(now_ms), outcome.reason)
        assert outcome.ends_ms is not None, "a token without an end"
        connection.permission, connection.guest, connection.login = outcome.permission, outcome.guest, outcome
        connection.ends_ms = now_ms + outcome.ends_ms - time_ms
        return frames.TokenRenewed(connection.ends_in_ms(now_ms))

    def _schedule_refusal(self, connection: Connection, attempt: Attempt, refused: LoginRefused) -> None:
        attempt.bye = Bye(refused.code, refused.reason)
        self._counters[LOGINS_FOR["wrong" if refused.code == "login" else refused.code]] += 1
        user = f"user {attempt.hello.user[:64]!r}" if attempt.hello.user else "a client"
        trace_event(connection, "refused", f"login: {refused.logged_reason}")
        self._connections.refusal_log.write(f"login refused: {user}", connection.address, refused.logged_reason)

    def tick(self) -> None:
        """Time out slow directory checks, and send the refusals that are due."""
        time_ms = self._clock.time_us // 1000
        if users := self._gate.take_expired(time_ms):
            self._review(lambda one: one.permission.user in users)
        if self._gate.take_expired_certificates(time_ms):
            self._review(self._is_withdrawn)
        for number, attempt in list(self._attempts.items()):
            late = self._clock.now_ms - attempt.began_ms >= DIRECTORY_MS
            if late and attempt.bye is None and isinstance(attempt.check, DirectoryCheck):
                outcome = self._outcome_of(attempt, DirectoryAnswer(failure=f"nothing came within {DIRECTORY_MS} ms"))
                if isinstance(outcome, LoginRefused):
                    self._schedule_refusal(self._table.connections[number], attempt, outcome)
        for number, attempt in list(self._attempts.items()):
            if attempt.bye is None or self._clock.now_ms - attempt.began_ms < REFUSED_MS:  # keep the Hellos' order
                return
            self._connections.refuse(self._table.connections[number], attempt.bye, is_logged=True)

    def deadline_ms(self) -> Deadline:
        return min(soon_if(self._attempts), self._clock.deadline_at(1000 * self._gate.next_expiry_ms()))

    def cancel(self, number: int) -> None:
        """Drop the login attempt of a closed connection."""
        self._attempts.pop(number, None)
        self._queued.pop(number, None)

    def install(self, users: Users) -> set[str]:
        """Apply a new list of users to the connections. Return the names of the users whose permission has changed."""
        gate = self._gate
        changed = gate.install(users)
        logins: list[Connection | Session] = [*self._table.connections.values(), *self._table.sessions.values()]
        for login in logins:  # the list does not name guests, whose role comes from a token or the like
            former = login.permission
            if login.guest is not None and gate.permission(former.user, login.guest, former.client) != former:
                changed.add(former.user)
        users_to_review = changed | gate.edited
        self._review(lambda one: one.permission.user in users_to_review or one.guest is not None)  # it may have a token
        return changed

    def trust(self, event: TrustChanged) -> None:
        """Close the connections whose certificate a port's new files refuse."""
        self._gate.trust[event.setting] = event
        self._review(self._is_withdrawn)

    def _is_withdrawn(self, connection: Connection) -> bool:
        return self._gate.withdrawn(connection.certificate, self._clock.time_us // 1000) is not None

    def current(self, connection: Connection) -> Permission | LoginRefused:
        """Return a connection's permission under the current users, or why its login has ended."""
        return self._gate.current(connection.credentials, self._clock.time_us // 1000)

    def _review(self, is_affected: Callable[[Connection], bool]) -> None:
        """Give each affected connection its current permission, or close it if its login has ended."""
        for connection in list(self._table.connections.values()):
            session = connection.session
            if not is_affected(connection) or connection.is_authenticating:
                continue
            if session is not None and session.is_condition:
                continue  # a condition's own client has no login
            current = self.current(connection)
            if isinstance(current, LoginRefused):
                # Only a connection that has passed authentication has a login to end.
                if session is not None or connection.pending_hello is not None or connection.login is not None:
                    self._connections.refuse(connection, Bye(current.code, current.reason))
            elif current.receives != connection.permission.receives and holds_backlog(connection.client_id):
                self._connections.refuse(connection, Bye("permission", "what this user may receive has changed"))
            else:
                connection.permission = current


def _listener(connection: Connection) -> str:
    return connection.listener or (MAIN_LISTENER if connection.is_mqtt else SDK_LISTENER)
