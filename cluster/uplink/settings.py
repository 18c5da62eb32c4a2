"""The settings of an uplink: its connections, its outbox, and the commands that come down.

The docstrings have the form that `cluster/config/sections.py` describes.
"""

from typing import Annotated, Literal

from msgspec import Meta

from cluster.config.base import File, Settings
from cluster.errors import ConfigError
from cluster.helpers.duration import seconds_of
from cluster.helpers.units import BYTES
from cluster.mqtt.topics import is_topic

OUTBOX_FILE, INBOX_FILE = "outbox.db", "inbox.db"
OUTBOX_BYTES_MIN = 1000
GRACE_S_MAX = 86_400


class BrokerSettings(Settings, frozen=True):
    """How to reach a broker and log in. Paths are relative to the configuration file.

    url: The address, such as `kittiwakes://broker.example:7400`. Several hosts are separated by commas.
    user: The user name, if the broker has users.
    password_file: A file with the user's secret, password or token. It is read again for every connection.
    ca: A PEM file with the certificate authorities to trust. null uses those of the system.
    certificate: A PEM file with a client certificate.
    key: A PEM file with the private key of the client certificate.
    server_name: The name that the broker's certificate must be valid for, if not the host in `url`.
    """

    url: str
    user: str | None = None
    password_file: File | None = None
    ca: File | None = None
    certificate: File | None = None
    key: File | None = None
    server_name: str | None = None


class OutboxSettings(Settings, frozen=True):
    """The readings that wait on disk to be sent upstream.

    bytes: The size limit, in bytes or with a unit, such as `500MB`.
    age: Readings that have waited this long are dropped, such as `12h` or `30d`. Time without power does not count.
    full: What happens at the size limit. `drop_oldest` drops first the readings that upstream did not want when it was
    last heard, and then the oldest. `block` makes the local publishers wait.
    backlog: After an outage, `first` sends everything in order. `beside` sends new readings at once, and the backlog
    between them.
    send: `stored` sends the readings that upstream is configured to store, and those that its subscribers want.
    `wanted` sends only the latter, which saves traffic. `all` sends every reading without asking.
    retained: `always` sends retained readings even if nobody wants them yet, because a subscriber may come later.
    `wanted` treats them like other readings.
    grace: After an outage, how long the backlog waits for the subscribers that wanted it before, because they may
    reconnect later than the uplink. 0 turns this off.
    window: Maximum readings sent and not yet acknowledged. A backlog drains at up to one window per round trip.
    compress: false sends the readings uncompressed.
    """

    bytes: int | str = "1GB"
    age: float | str = "30d"
    full: Literal["drop_oldest", "block"] = "drop_oldest"
    backlog: Literal["first", "beside"] = "first"
    send: Literal["stored", "wanted", "all"] = "stored"
    retained: Literal["always", "wanted"] = "always"
    grace: float | str = "30s"
    window: Annotated[int, Meta(ge=1, le=8192)] = 8192
    compress: bool = True

    def __post_init__(self) -> None:
        if self.limit_bytes < OUTBOX_BYTES_MIN:
            raise ValueError(f"bytes: {self.bytes!r} is less than {OUTBOX_BYTES_MIN} bytes; add a unit, as in 500MB")
        if not self.age_s > 0:
            raise ValueError(f"age: {self.age!r} is not longer than 0 seconds")
        if not 0 <= self.grace_s <= GRACE_S_MAX:
            raise ValueError(f"grace: {self.grace!r} is not between 0 seconds and a day")

    @property
    def limit_bytes(self) -> int:
        size = self.bytes if isinstance(self.bytes, int) else BYTES.read(self.bytes)
        if size is None:
            raise ValueError(f"bytes: {self.bytes!r} is not a size, such as 500MB, 1GB or 1GiB")
        return int(size)

    @property
    def age_s(self) -> float:
        return seconds_of(self.age, "age")

    @property
    def grace_s(self) -> float:
        return seconds_of(self.grace, "grace")


class DownSettings(Settings, frozen=True):
    """The publications that come from upstream to the local subscribers, such as commands for devices.

    filters: A publication comes down if it matches one of these filters, which see the topics as they are upstream.
    expires: A publication that is older than this is dropped, so that no stale command arrives after an outage. An MQTT
    message's own expiry interval applies too. Retained messages have only their own expiry.
    """

    filters: tuple[str, ...] = ()
    expires: float | str = "1h"

    def __post_init__(self) -> None:
        if not self.expires_s > 0:
            raise ValueError(f"expires: {self.expires!r} is not longer than 0 seconds")

    @property
    def expires_s(self) -> float:
        return seconds_of(self.expires, "expires")


def topic_prefix(given: str) -> str:
    """Return the setting `prefix` with a final slash, unless it is empty. Raises ConfigError."""
    prefix = given and given.removesuffix("/") + "/"
    if prefix and (not is_topic(prefix) or prefix.startswith("$")):
        raise ConfigError(f"prefix: {prefix!r} cannot begin a topic; it must have no wildcard, and no leading $")
    return prefix
