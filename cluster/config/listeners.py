"""The settings of the ports that SDK and MQTT clients connect to."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from cluster.config.base import File, Port, Settings
from cluster.helpers.loopback import is_loopback
from cluster.wire.mqtt_state import RESERVED_IDS_MAX

PresetName = Literal[
    "the-things-stack", "chirpstack", "zigbee2mqtt", "tasmota", "shelly", "owntracks", "sensor.community", "fiware",
    "esphome", "homie", "telegraf",
]  # fmt: skip
ALL_INTERFACES = "*"
"""The host that stands for all IPv4 and IPv6 addresses."""


class TlsFiles(Settings, frozen=True):
    """PEM files for TLS. Each connection point reads them on its own machine, and reloads them within seconds of a
    change.

    certificate: The server certificate, followed by any intermediate certificates.
    key: The certificate's private key. The file must have mode 0600.
    client_ca: CA certificates. A client with a certificate issued by one of them can log in without a password.
    `web.tls` and `ngsi.tls` cannot have it.
    client_crl: The certificate revocation lists of those CAs. A client whose certificate is revoked loses access.
    tickets: Whether SDK and MQTT clients get session tickets, with which they can resume TLS. HTTP clients get none.
    """

    certificate: File
    key: File
    client_ca: File | None = None
    client_crl: File | None = None
    tickets: bool = True


class ListeningPort(Settings, frozen=True):
    """The settings that `client_port` and each entry of `mqtt.listeners` have in common."""

    host: str = "127.0.0.1"
    port: Port = 7400
    tls: TlsFiles | None = None
    insecure: bool | Literal["no-users", "no-tls"] = False

    @property
    def needs_users(self) -> bool:
        """Whether this port requires authentication, because other hosts can reach it.

        If so, the cluster does not start without users. `insecure` lifts the requirement.
        """
        return not is_loopback(self.host) and self.insecure not in (True, "no-users")

    @property
    def needs_tls(self) -> bool:
        """Whether the port would be exposed to other hosts without TLS, which prevents the cluster from starting."""
        return self.tls is None and not is_loopback(self.host) and self.insecure not in (True, "no-tls")


class ClientPort(ListeningPort, frozen=True):
    """The port for SDK clients.

    host: The address that connection points listen on. `*` means all IPv4 and IPv6 addresses. A non-loopback address
    requires `users` and `tls`, or `insecure`, and gets an MQTT port only with `mqtt.port`.
    port: The port that the connection points listen on; see `shared`. 0 picks any free port.
    tls: `{certificate: FILE, key: FILE}` enables TLS. Add `client_ca: FILE` to let clients log in with a certificate
    issued by those CAs. Paths are relative to the configuration file. The files must exist on every machine that runs a
    connection point, and are reloaded within a minute of a change. `kittiwake tls new` creates them.
    insecure: Allows a non-loopback host without users (`no-users`), without TLS (`no-tls`, for use behind a proxy that
    terminates TLS), or without both (true).
    shared: With null, all connection points listen on `port`, `mqtt.port` and the ports of `mqtt.listeners`, and
    connection point k also on each port + k. true opens only the shared ports, and false only port + k. An added
    connection point whose port + k is in use takes a free port, and logs it. Sharing needs Linux; elsewhere null means
    false.
    advertise: The `HOST:PORT` at which SDK clients reach the cluster: a load balancer, or a name with several
    addresses. Clients are given no other address. It implies `shared: true`.
    proxies: Addresses or networks of load balancers that report each client's address. Their connections to the SDK
    port and all MQTT ports must begin with a PROXY protocol header (version 1 or 2).
    ready_port: A port on `host` that answers `GET /ready` in plain HTTP, with 200 while a connection point on that
    machine can serve clients. It requires `shared: true`. null opens no such port.
    """

    shared: bool | None = None
    advertise: str | None = None
    proxies: list[str] = []
    ready_port: Annotated[int, Meta(ge=1, le=65535)] | None = None

    @property
    def is_shared(self) -> bool:
        """Whether all connection points listen on the same ports, and on no others."""
        return self.shared or self.advertise is not None

    def port_of(self, first: int, slot: int) -> int:
        """Return the port of the connection point with this slot number, for the configured port `first`."""
        return first if self.is_shared or not first else first + slot


class MqttListener(ListeningPort, frozen=True):
    """An additional MQTT port with its own address and certificate. The port also serves WebSocket clients.

    host: The address to listen on. `*` means all IPv4 and IPv6 addresses. A non-loopback address requires `users` and
    `tls`, or `insecure`.
    port: The port that the connection points listen on; see `client_port.shared`.
    tls: `{certificate: FILE, key: FILE}` enables TLS, as in `client_port.tls`. null serves plain TCP.
    insecure: Allows a non-loopback host without users (`no-users`), without TLS (`no-tls`), or without both (true).
    name: The name by which `listeners` in the users file refers to this listener. null uses the port number.
    client_certificates: With `optional`, a certificate issued by `tls.client_ca` can replace the password. With
    `required`, a client needs such a certificate and also logs in. With `identity`, a client needs such a certificate,
    and its common name replaces the user name and password.
    ciphers: An OpenSSL cipher list for TLS 1.2, such as `ECDHE+AESGCM`, which requires forward secrecy. null uses
    OpenSSL's default list, which prefers forward secrecy, and also admits old devices that lack it.
    """

    port: Annotated[int, Meta(ge=1, le=65535)] = 1883
    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,64}\Z")] | None = None
    client_certificates: Literal["optional", "required", "identity"] = "optional"
    ciphers: str | None = None

    @property
    def label(self) -> str:
        """The listener's name, or else its port number."""
        return self.name or str(self.port)


class MqttPayload(Settings, frozen=True):
    """How to convert the payloads of some MQTT topics to attributes (see docs/reference/payloads.md).

    topic: An MQTT topic filter. A level written as `{name}` becomes an attribute.
    root: The dotted path to the part of a payload that contains the readings.
    value: The attribute name for a payload that is a single value. `{name}` is replaced by that topic level.
    preset: Built-in values for the other keys, for one kind of device.
    format: The payload format. `auto` detects it, and `none` leaves the payload undecoded.
    attributes: Attributes to copy from a topic level or a path in the payload. Of several paths, the first with a value
    applies. `lat` and `lon` are taken together, and may name one field that holds both.
    numbers: The attributes whose text is converted to a number. true converts all text that is clearly a number.
    lists: false skips the values in lists.
    timezone: The IANA time zone of a `time` that has no zone. null means UTC, except for the preset `tasmota`, whose
    readings then get the time of their arrival.
    split: true publishes each reading of a message separately: of a SenML pack, several lines, a list or Sparkplug
    history. With false, filters and rules see only the newest, and a role must permit all of them.
    units_per_degree: The number that means one degree in the values that `attributes` copies to `lat` and `lon`, such
    as 10000000 for a tracker that sends 601700000 for 60.17°.
    """

    topic: str = ""
    root: str = ""
    value: str = "value"
    preset: PresetName | None = None
    format: Literal["auto", "json", "senml", "influx", "ultralight", "cbor", "msgpack", "sparkplug", "none"] = "auto"
    attributes: dict[str, str | list[str]] = {}
    numbers: bool | list[str] = False
    lists: bool = True
    timezone: str | None = None
    split: bool = True
    units_per_degree: Annotated[int, Meta(ge=1, le=10**12)] = 1


class MqttDevices(Settings, frozen=True):
    """A table that adds attributes, such as a position, to the MQTT messages of the devices that it lists.

    file: A CSV file with one row per device. It is read when the cluster starts, and on `kittiwake reload`.
    key: The column, and attribute, that identifies a device. By default it is the first column. If that is a row number
    or a coordinate, it is `topic`, `device` or `station`.
    second_key: The column and attribute by which a message finds its row if it lacks `key`. Without `key`, it is the
    first column, if that is a row number. A value that occurs twice finds no row.
    decimal: The file's decimal mark, if the file is ambiguous.
    latitude, longitude: The column with this coordinate, if its name is not a usual one such as `lat` or `Longitude`.
    Both may name one column that holds `lat,lon`.
    encoding: The table's character encoding, such as `cp1250`. null means UTF-8.
    rows: Each device's attributes, by identifier. They are read from `file` if one is given.
    """

    file: File = ""
    key: str = ""
    second_key: str = ""
    decimal: Literal[".", ","] | None = None
    rows: dict[str, dict[str, bool | int | float | str | None]] = {}
    latitude: str = ""
    longitude: str = ""
    encoding: str | None = None


class MqttSettings(Settings, frozen=True):
    """The MQTT port, which also serves WebSocket clients, and how payloads are decoded. `mqtt.port` uses the
    host and TLS settings of `client_port`.

    enabled: false disables the MQTT port and all `listeners`.
    port: The port that the connection points listen on; see `client_port.shared`. 0 picks any free port. With null,
    a loopback `client_port.host` uses 1883 (or any free port if 1883 is in use), and any other host opens no MQTT port.
    If there are `listeners`, null opens only those.
    listeners: More MQTT ports, each like `{host: 0.0.0.0, port: 8883, tls: {certificate: FILE, key: FILE}}`.
    origins: Origins allowed for WebSocket clients, such as `https://dashboard.example`. `*` allows all. Pages served
    from the broker's own host need no entry, except behind a proxy on that host.
    where: The first topic level that introduces a content filter, as in `where/no2 > 40/air/#`. An empty string
    disables this prefix.
    filter_suffix: What `?` means in a subscription such as `shop/item?id=5`. With true, it starts a content filter.
    With false, it is part of the topic. With `both`, the subscription gets the messages of either meaning.
    payloads: Rules for converting payloads to attributes, each like `{preset: tasmota}` or
    `{topic: "air/{station}", root: data, numbers: true}`. The first rule whose `topic` matches applies. Without a rule,
    the broker detects the format.
    devices: A CSV file that gives fixed sensors a position and other attributes. The first column identifies the
    device; `{file: FILE, key: COLUMN}` names another column.
    separate_copies: Client id patterns (`*` is a wildcard) of clients that receive a separate message for each matching
    subscription that has an identifier. Node-RED needs this, because it drops messages with several identifiers.
    keep_alive_s_max: Maximum keep-alive. MQTT 5 clients that request a longer one, or none, are assigned this value.
    null allows any.
    sys_interval_s: Interval between updates of the statistics under `$SYS/broker/`.
    will_hold_s: How long the will of a device waits if the broker has disconnected the device to move it, or by a
    crash or restart. The will is dropped if the device returns in time. A hold of 30 s or more grows by the length of
    an outage, up to 130 s. With 0, a stop publishes all wills.
    topic_aliases: The number of topic aliases offered to each MQTT 5 publisher. Paho Java 1.2.5 uses them wrongly after
    a reconnect, and then cannot publish any more.
    in_flight_messages: Maximum unacknowledged QoS 1 and 2 messages sent to one subscriber. An MQTT 5 client's Receive
    Maximum can lower it.
    persistent_policy: What happens when the subscriber of a persistent session is too slow. `drop_oldest` drops its
    oldest queued messages at the quota. `block` slows the publishers, and disconnects a subscriber that acknowledges
    nothing for `flow.stall_ms`. A role can override it.
    """

    enabled: bool = True
    port: Port | None = None
    origins: list[str] = []
    where: Annotated[str, Meta(pattern="^([^/+#$][^/+#]*)?$")] = "where"
    payloads: list[MqttPayload] = []
    separate_copies: list[str] = msgspec.field(default_factory=lambda: ["nodered*"])
    keep_alive_s_max: Annotated[int, Meta(ge=1, le=65_535)] | None = None
    sys_interval_s: Annotated[int, Meta(ge=1)] = 10
    listeners: list[MqttListener] = []
    filter_suffix: bool | Literal["both"] = "both"
    devices: File | MqttDevices | None = None
    will_hold_s: Annotated[int, Meta(ge=0, le=600)] = 30
    topic_aliases: Annotated[int, Meta(ge=0, le=100)] = 0
    in_flight_messages: Annotated[int, Meta(ge=1, le=RESERVED_IDS_MAX)] = 1000
    persistent_policy: Literal["drop_oldest", "block"] = "drop_oldest"
