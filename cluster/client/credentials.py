"""A client's user name and its password or token, given as a string or a function."""

import inspect
import os
import secrets
from collections.abc import Awaitable, Callable

from cluster.client.threads import in_thread
from cluster.errors import ConfigError

Password = str | Callable[[], str | Awaitable[str]]
"""A secret, password or token, or a synchronous or asynchronous function that returns one for each connection."""
PASSWORD_BYTES_MAX = 7680
"""The password size limit: the largest configurable login frame (8,192 bytes), minus the user name and client id."""
USER_VARIABLE, PASSWORD_VARIABLE = "KITTIWAKE_USER", "KITTIWAKE_PASSWORD"


class Credentials:
    """A client's validated login credentials. The `repr` omits the password."""

    def __init__(self, user: str | None = None, password: Password | None = None) -> None:
        if user is not None and not (isinstance(user, str) and user.isprintable() and 1 <= len(user) <= 64):
            raise ConfigError(f"user is {user!r}, it must be a name of 1 to 64 printable characters")
        self.user = user or ""
        """The user name, which is empty if a certificate or token identifies the user, or the cluster has no users."""
        self.renews = callable(password)
        """Whether the password comes from a function, and so can differ for each connection."""
        self._password = password if callable(password) else _checked("" if password is None else password)

    @property
    def has_password(self) -> bool:
        return self._password != ""

    async def password(self) -> str:
        """Return the password for the next connection. Exceptions from the password function propagate.

        Raises:
            ConfigError: The function returned an unusable password.
        """
        if not callable(self._password):
            return self._password
        if inspect.iscoroutinefunction(self._password):
            found = await self._password()
        else:
            # Run it in a thread, because it may block on a server or a file.
            found = await in_thread(self._password)
            if inspect.isawaitable(found):
                found = await found
        return _checked(found)

    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r})"


def _checked(password: object) -> str:
    """Validate a password and strip trailing newlines. Raises ConfigError, whose message omits the password."""
    if not isinstance(password, str):
        raise ConfigError(f"the password is of type {type(password).__name__}, it must be text")
    password = password.rstrip("\r\n")
    try:
        size = len(password.encode())
    except UnicodeEncodeError:
        raise ConfigError("the password has characters that are no valid text") from None
    if size > PASSWORD_BYTES_MAX:
        raise ConfigError(f"the password or token has {size:,} bytes, a login takes {PASSWORD_BYTES_MAX:,} at most")
    return password


def from_environment(user: str | None, password: Password | None) -> tuple[str | None, Password | None]:
    """Fill in a missing user or password from KITTIWAKE_USER and KITTIWAKE_PASSWORD."""
    return (
        os.environ.get(USER_VARIABLE) or None if user is None else user,
        os.environ.get(PASSWORD_VARIABLE) or None if password is None else password,
    )


def drawn_client_id(user: str, *, known_later: bool) -> str:
    """Return a random client id.

    Args:
        known_later: Whether a certificate or token identifies the user, so that the broker must prefix the user name.
    """
    number = secrets.token_hex(8)
    if "/" in user or "%" in user:
        return f"/{number}"  # the broker prefixes the encoded user name
    return f"{user}/{number}" if user or known_later else f"client-{number}"
