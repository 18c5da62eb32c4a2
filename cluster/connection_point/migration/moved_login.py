"""The login of an MQTT connection that continues at another connection point. Its password is not kept."""

from typing import Any

import msgspec

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import Connection, Refusal
from cluster.users.gate import ENDED, Gate, LoggedIn, LoginRefused
from cluster.users.names import client_name
from cluster.wire.frames import Hello
from cluster.wire.mqtt_state import GuestLogin, login_time_of


class MovedLogin(msgspec.Struct, array_like=True):
    """Who a client is. The last six fields are those of `LoggedIn`."""

    hello: Hello
    is_renamed: bool
    user: str
    user_identity: str
    ends_ms: int | None = None
    guest: GuestLogin | None = None
    is_anonymous: bool = False
    listener: str = ""
    proof: Any = b""
    token_key: bytes = b""

    @classmethod
    def of(cls, connection: Connection, hello: Hello) -> MovedLogin:
        hello = msgspec.structs.replace(hello, client_id=connection.client_id, password="")
        permission, login = connection.permission, connection.credentials
        own = login.ends_ms, login.guest, login.is_anonymous, login.listener, login.proof, login.token_key
        return cls(hello, connection.is_renamed, permission.user, permission.identity, *own)

    def apply(self, connection: Connection, gate: Gate, clock: Clock) -> None:
        """Give a connection this login, under the current users. Raises Refusal if the login has ended."""
        client_id = connection.client_id = self.hello.client_id
        connection.login_us = login_time_of(self.hello.instance)
        permission = gate.permission(self.user, self.guest, client_name(client_id))
        if permission is None or gate.has_removed(self.user, self.user_identity):
            raise Refusal(ENDED.code, ENDED.reason)
        own = self.ends_ms, self.guest, self.is_anonymous, self.listener, self.proof, self.token_key
        login = LoggedIn(permission, client_id, *own, connection.certificate)
        if isinstance(ended := gate.current(login, clock.time_us // 1000), LoginRefused):
            raise Refusal(ended.code, ended.reason)
        if not gate.is_open:
            connection.log_in(login, clock.now_ms - clock.time_us // 1000)
            connection.is_renamed = self.is_renamed
