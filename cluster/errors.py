"""The exceptions that Kittiwake raises for expected failures.

Each has fields with the details, so callers need not parse the message. Error codes are a stable part of the client
protocol.
"""


class KittiwakeError(Exception):
    """Base class of Kittiwake's exceptions. `code` is a stable, machine-readable identifier of the error."""

    code = "error"


class FilterError(KittiwakeError):
    """A filter is malformed, can never match, or exceeds a limit.

    Attributes:
        position: The character index of the error, or None if the filter was not given as text.
        limit: The limit that was exceeded, or None.
    """

    code = "filter"

    def __init__(self, reason: str, *, position: int | None = None, limit: int | None = None) -> None:
        self.reason = reason
        self.position = position
        self.limit = limit
        where = "" if position is None else f" at position {position}"
        super().__init__(f"{reason}{where}")


class FilterNotPermittedError(FilterError):
    """A filter matches nothing that its user is allowed to receive."""

    PREFIX = "never true: this user receives"
    """How the reason begins. A client gets a plain FilterError, and recognises the cause by this text."""


class ConfigError(KittiwakeError):
    """A configuration is unreadable, or has an unknown key or an invalid value. The message names the key."""

    code = "config"


class MisplacedDataError(ConfigError):
    """What a relative path in a configuration names is under the working directory, and not beside the file."""


class CodecError(KittiwakeError):
    """Received bytes are not a valid frame or message. The connection to their sender is closed."""

    code = "malformed"


class DecodeError(KittiwakeError):
    """A notification's attributes do not fit the application's class. The message names the field."""

    code = "decode"


class RejectedError(KittiwakeError):
    """The cluster rejected a publication. It was not delivered, unless only retaining or storing it failed.

    Attributes:
        sequence: The publication's sequence number, if it had one.
        reason: The cause, such as the offending attribute and the limit.
        rows: After `publish_many`, the reason for each rejected row, by its position in the input from 0.
        published: After `publish_many`, the number of rows that were sent and not rejected. The rows from position
            `published + len(rows)` on were not sent.
    """

    code = "rejected"

    def __init__(self, reason: str, *, sequence: int | None = None) -> None:
        self.reason = reason
        self.sequence = sequence
        self.rows: dict[int, str] = {}
        self.published = 0
        super().__init__(reason)


class OverloadedError(RejectedError):
    """A publication with `ack="stored"` was delivered, but could not be stored because the disk is full."""

    code = "overloaded"


class NotPermittedError(RejectedError):
    """The user is not allowed to send this publication."""

    code = "permission"


class ConnectionLostError(KittiwakeError):
    """The connection is closed and the client will not reconnect. `reason` comes from the broker or the socket."""

    code = "connection"

    def __init__(self, reason: str, *, reason_code: str = "connection") -> None:
        self.reason = reason
        self.code = reason_code
        super().__init__(reason)


class RefusedError(KittiwakeError):
    """The cluster refused a request, and nothing changed.

    Attributes:
        code: The broker's error code, such as "too_many" or "policy".
        limit: The limit that was exceeded, or None.
    """

    code = "refused"

    def __init__(self, reason: str, *, code: str = "refused", limit: int | None = None) -> None:
        self.reason = reason
        self.code = code
        self.limit = limit
        super().__init__(reason)


class PolicyError(RefusedError):
    """A slow-consumer policy is malformed, unknown or too large. `position` and `limit` are as in FilterError."""

    code = "policy"

    def __init__(self, reason: str, *, position: int | None = None, limit: int | None = None) -> None:
        super().__init__(reason, code=self.code, limit=limit)
        self.position = position
        if position is not None:
            self.args = (f"{reason} at position {position}",)


class SessionError(KittiwakeError):
    """An operation requires a durable session, but the session is not durable or has ended."""

    code = "session"


class SparkError(KittiwakeError):
    """Spark cannot start, or a query on the matched output is invalid. The message names the option or the cause."""

    code = "spark"


def newer_format(found: int | str, supported: int) -> str:
    """Return the error text for stored data whose format number is higher than this version supports."""
    return (
        f"format {found} was written by a newer Kittiwake, and this version reads formats up to {supported}; "
        "upgrade Kittiwake, or restore a backup"
    )


def install_hint(extra: str) -> str:
    """Return how to install an extra. Kittiwake is not on PyPI, so its bare name would install another project."""
    return f"run `pip install '.[{extra}]'` in a clone of Kittiwake's repository"
