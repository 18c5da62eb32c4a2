"""The settings of `kittiwake ngsi`."""

from typing import Annotated, Literal

from msgspec import Meta

from cluster.config.base import File, Port, Positive, Settings
from cluster.config.listeners import TlsFiles

SERVER_CLIENT_ID = "kittiwake/ngsi"
RECORD_KEY_PREFIX = "ngsi#"
"""The prefix of the replacing keys under which the NGSI server retains its entities and subscriptions."""


class NgsiSettings(Settings, frozen=True):
    """The FIWARE NGSI-v2 API, which `kittiwake ngsi` serves.

    host: The address to listen on. A non-loopback address requires `tls` or `insecure`.
    port: The HTTP port. 0 picks any free port.
    tls: `{certificate: FILE, key: FILE}`.
    insecure: `no-tls` serves plain HTTP on any host, for use behind a proxy that terminates TLS.
    names: Host names under which the API is served, besides `localhost` and IP addresses.
    proxies: Addresses or networks of proxies whose `X-Forwarded-For` header is trusted.
    endpoints: The URLs to which subscriptions may send notifications. An entry also allows the paths below it. Its host
    may start with `*.`, and its port may be `*`.
    ca: A file with the CA certificates used to verify those endpoints. null uses the system's trust store.
    give_up_s: For how long a failing notification is retried before it becomes a dead letter.
    """

    host: str = "127.0.0.1"
    port: Port = 1026
    tls: TlsFiles | None = None
    insecure: Literal["no-tls"] | None = None
    names: list[Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]+\Z")]] = []
    proxies: list[str] = []
    endpoints: list[Annotated[str, Meta(pattern=r"^https?://\S+\Z")]] = []
    ca: File | None = None
    give_up_s: Positive = 86_400
