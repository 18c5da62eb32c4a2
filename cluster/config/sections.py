"""The sections of a cluster's configuration, as typed settings.

Every key is optional and has the default shown here; an unknown key, a wrong type or a value out of range is a
ConfigError that names the key. `configs/local.yaml` and `configs/cluster.yaml` are the two to start from.

The docstring of a section says what it is about, then `key: meaning` for each key. `kittiwake config show settings` and
the table in `configs/README.md` are made from it, so it speaks of the YAML file: null stands for None.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, get_args

import msgspec
from msgspec import Meta

from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.loopback import is_loopback

if TYPE_CHECKING:
    from cluster.messages import Definition

MAX_SLOTS = 2047
"""The most slices that a layer can have."""
MAX_COPIES = 64
"""The most copies of the matchers. Each adds 8 kB to a view, and gets every change of a subscription."""

Count = Annotated[int, Meta(ge=1, le=MAX_SLOTS)]
Port = Annotated[int, Meta(ge=0, le=65535)]
Positive = Annotated[int, Meta(ge=1)]

Strategy = Literal["waves", "all_at_once", "stop_swap"]
"""How key groups get new owners. `stop_swap` is the protocol of the E-SilboPS paper, there for comparison."""
STRATEGIES: tuple[str, ...] = get_args(Strategy)
OFFERED_STRATEGIES = ("waves", "all_at_once")
STOP_SWAP_STOPS = (
    "stop_swap holds changes of subscriptions back during each view change, and publications from the switch to its end"
)
"""Told to whoever uses it."""

DATA_FILE = "coordinator.db"
"""A file that is in the data directory of every cluster."""
USERS_FILE = "users.yaml"
"""The file with the users, in the data directory, unless the configuration names another one."""


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The base of all sections. Refuses keys that it does not know, so that a misspelt one is noticed."""


class Layers(Settings, frozen=True):
    """How many slices each layer starts with; a scaling policy keeps them within its own limits.

    connection_points: Slices that clients connect to.
    access_points: Slices that spread subscriptions and publications over the matchers.
    matchers: Slices that share the subscriptions and search them for each publication: the partitions.
    exit_points: Slices that put the matchers' answers together and write the output.
    matcher_copies: Complete sets of matchers, which share the publications and stand in for each other. There are
        `matchers` times `matcher_copies` matcher processes.
    """

    connection_points: Count = 1
    access_points: Count = 1
    matchers: Count = 1
    exit_points: Count = 1
    matcher_copies: Annotated[int, Meta(ge=1, le=MAX_COPIES)] = 1

    @property
    def slices(self) -> int:
        """The number of slices in all layers together."""
        return self.connection_points + self.access_points + self.matchers * self.matcher_copies + self.exit_points


class TlsFiles(Settings, frozen=True):
    """The PEM files with which connection points speak TLS. Each reads them on the machine where it runs, and again
    within a minute when they have changed.

    certificate: Of the connection points, followed by those of the authorities between it and the root.
    key: Of the certificate; mode 0600.
    client_ca: Certificates of authorities; a client with a certificate of theirs may log in without a password.
    """

    certificate: str
    key: str
    client_ca: str | None = None


class ClientPort(Settings, frozen=True):
    """Where clients connect.

    host: The address that connection points listen on. Other than loopback needs `users` and `tls`, or `insecure`.
    port: Connection point k listens on port + k; 0 takes any free port.
    tls: `{certificate: FILE, key: FILE}` has clients connect by TLS. With `client_ca: FILE` as well, those with a
        certificate of these authorities may log in by it. Paths count from the configuration's folder. Each machine
        where a connection point runs has to have the files; new ones take effect within a minute. `kittiwake tls new`
        makes such files for a trial.
    insecure: Allows a host that is not loopback without users (`no-users`), without TLS (`no-tls`, for a proxy in front
        that has it), or without both (true).
    """

    host: str = "127.0.0.1"
    port: Port = 7400
    tls: TlsFiles | None = None
    insecure: bool | Literal["no-users", "no-tls"] = False

    @property
    def needs_users(self) -> bool:
        """Whether a cluster without users must not start with this port."""
        return not is_loopback(self.host) and self.insecure not in (True, "no-users")

    @property
    def needs_tls(self) -> bool:
        """Whether a cluster must not start with this port, as it has no TLS."""
        return self.tls is None and not is_loopback(self.host) and self.insecure not in (True, "no-tls")


class MqttPayload(Settings, frozen=True):
    """What the payloads of some MQTT topics mean (`cluster/mqtt/payloads.py`).

    topic: Which topics: a filter of MQTT, in which a level `{name}` becomes an attribute.
    root: The part of a JSON payload that has the readings, with dots.
    value: What a payload of one value is called; `{name}` is the level of that name.
    """

    topic: str
    root: str = ""
    value: str = "value"


class MqttSettings(Settings, frozen=True):
    """Where MQTT clients connect, also by WebSocket at `/mqtt`, and how what they send is understood. The host and TLS
    are those of `client_port`.

    enabled: false opens no port.
    port: Connection point k listens on port + k; 0 takes any free port. null takes 1883, or any free port where that is
        taken, if `client_port.host` is loopback, and opens none on another host.
    origins: Web pages that may connect, such as `https://dashboard.example`; `*` allows all. Those of the broker's own
        host may always.
    where: The first level of a topic that announces a content filter, as in `where/no2 > 40/air/#`; empty for none.
    payloads: What payloads mean: a list of `{topic: "v3/{app}/devices/{device}/up", root:
        uplink_message.decoded_payload, value: "{device}"}`; the first whose `topic` matches counts. Without one a JSON
        object gives its values, nested ones with dots, and a single value is `value`.
    separate_copies: Client ids, with `*` for any text, that get a message for each matching subscription that has an
        identifier. Node-RED drops a message with several identifiers.
    keep_alive_s_max: Clients of MQTT 5 that ask for a longer keep-alive, or for none, get this one; null allows any.
    sys_interval_s: How often the figures below `$SYS/broker/` are renewed.
    """

    enabled: bool = True
    port: Port | None = None
    origins: list[str] = []
    where: Annotated[str, Meta(pattern="^([^/+#$][^/+#]*)?$")] = "where"
    payloads: list[MqttPayload] = []
    separate_copies: list[str] = msgspec.field(default_factory=lambda: ["nodered*"])
    keep_alive_s_max: Annotated[int, Meta(ge=1, le=65_535)] | None = None
    sys_interval_s: Annotated[int, Meta(ge=1)] = 10


class RaySettings(Settings, frozen=True):
    """The processes, which Ray starts.

    address: Of a running Ray cluster, or `auto`; null starts Ray on this machine for as long as the command runs.
    cpus_per_role: Cores that each process reserves in a running Ray cluster. Decides where it is placed, not how fast
        it is.
    placement: `spread` distributes a layer over the machines, `pack` keeps it together.
    lane_host: The address on which slices listen for each other; null takes loopback with Ray on this machine, else the
        address of each one's machine.
    spares: Idle processes that replace one that dies, or join when a layer grows, some seconds sooner; about 150 MB
        each. With one or more, a second coordinator stands by too.
    start_timeout_s: The start is given up when it has made no progress for so long.
    """

    address: str | None = None
    cpus_per_role: Annotated[float, Meta(gt=0, le=64)] = 0.1
    placement: Literal["spread", "pack"] = "spread"
    lane_host: str | None = None
    spares: Annotated[int, Meta(ge=0, le=64)] = 0
    start_timeout_s: Positive = 120


class ClientLimits(Settings, frozen=True):
    """What a client may send. Beyond a limit of a connection it is closed with the reason; beyond one of a request or a
    publication, that one is refused.

    connections: Open connections of one connection point; fewer if the hard limit of open files (`ulimit -Hn`) is
        lower.
    waiting_clients: Connections that have not logged in; one more closes the oldest.
    failures_per_second: Connections a second that may end without a login or break the protocol; after more, new
        connections wait.
    first_frame_bytes: Size of the frame with the login.
    login_ms: Time to log in.
    frame_bytes: Size of a frame after the login.
    partial_frame_ms: Time to send the rest of a frame.
    publications_per_frame: Publications in one frame.
    attributes: Attributes of a publication.
    name_bytes: Length of an attribute's name.
    string_bytes: Length of a text value.
    subscriptions: Open subscriptions of one client.
    """

    connections: Positive = 50_000
    waiting_clients: Positive = 512
    failures_per_second: Positive = 100
    first_frame_bytes: Annotated[int, Meta(ge=256, le=8192)] = 4096
    login_ms: Positive = 5_000
    frame_bytes: Annotated[int, Meta(ge=4096, le=8 << 20)] = 1 << 20
    partial_frame_ms: Positive = 10_000
    publications_per_frame: Annotated[int, Meta(ge=1, le=65536)] = 8192
    attributes: Annotated[int, Meta(ge=1, le=256)] = 256
    name_bytes: Annotated[int, Meta(ge=1, le=256)] = 256
    string_bytes: Annotated[int, Meta(ge=1, le=1 << 20)] = 65_536
    subscriptions: Annotated[int, Meta(ge=1, le=1 << 19)] = 10_000


class FilterSettings(Settings, frozen=True):
    """How large a filter may be; a subscription with a larger one is refused.

    predicates: Comparisons in a filter.
    depth: How deep `not` and parentheses may nest.
    text_bytes: Length of a filter's text.
    list_values: Values in the list of one `in`.
    conjunctions: Conjunctions in a filter's normal form, which is what matchers search.
    normal_bytes: Size of a filter's normal form.
    """

    predicates: Positive = DEFAULT_LIMITS.predicates
    depth: Annotated[int, Meta(ge=1, le=64)] = DEFAULT_LIMITS.depth
    text_bytes: Positive = DEFAULT_LIMITS.text_bytes
    list_values: Positive = DEFAULT_LIMITS.list_values
    conjunctions: Positive = DEFAULT_LIMITS.conjunctions
    normal_bytes: Positive = DEFAULT_LIMITS.normal_bytes


class Flow(Settings, frozen=True):
    """How much may be underway or wait for each client.

    publish_window: Publications that a client may have sent without an acknowledgement.
    publish_window_bytes: Bytes of these publications.
    publish_pool_bytes: Bytes of such publications that a connection point takes from all its clients; the more clients
        publish, the less each may send.
    publish_floor_bytes: Bytes that each client may send, however many publish.
    receive_window: Notifications that may be on their way to a client, sent and not consumed; a client may ask for
        fewer.
    flight_bytes: Bytes of notifications on their way to a client.
    queue_messages: Notifications that wait in a client's queue; when it is full, the policy of the subscription decides
        what happens.
    queue_bytes: Bytes of notifications that wait in a client's queue.
    stall_ms: A client whose policy is `block` is disconnected when it has consumed nothing for so long and publishers
        wait for it.
    batch_publications: Publications that an access point sends to the matchers at once, at most.
    gather_ms: While more than 300 single small messages a second come from many clients, each waits up to so long for
        others, which saves most of the processor time. 0: none waits.
    publish_first_window: Publications that a new SDK connection may send at once; 8 more with each one accepted.
    """

    publish_window: Positive = 8192
    publish_window_bytes: Positive = 2 << 20
    publish_pool_bytes: Positive = 64 << 20
    publish_floor_bytes: Positive = 64 << 10
    receive_window: Positive = 65_536
    flight_bytes: Positive = 1 << 20
    queue_messages: Positive = 8192
    queue_bytes: Positive = 4 << 20
    stall_ms: Positive = 30_000
    batch_publications: Positive = 1024
    gather_ms: Annotated[int, Meta(ge=0, le=30)] = 8
    publish_first_window: Positive = 256


class Durable(Settings, frozen=True):
    """Durable sessions, each with a file in the data directory. The limits are for one connection point.

    sessions: Durable sessions; a login for one more is refused.
    queue_messages: Notifications kept for one session; one more removes the oldest that is not being delivered, which
        counts as dropped for `quota`.
    queue_bytes: Bytes of notifications kept for one session.
    total_bytes: Bytes kept for all sessions; beyond it a session that gets a notification loses its oldest.
    expires_s: How long a session is kept without a connection, if the client does not say.
    expires_s_max: The longest such time that a client may ask for.
    max_deliver: How often a program may see a notification without acknowledging it, unless the client sets its own
        limit; then the notification goes to the dead-letter file.
    unsettled_ranges: Gaps in a client's acknowledgements; with so many, it gets nothing new before one is closed.
    publisher_away_s: How long a session that has moved, or was recovered, recognises what it had from a publisher
        before. A publisher that is cut off for longer and then repeats publications may be heard twice, or not at all.
    dead_letter_bytes: Size of the dead-letter file; a full one is renamed to `.1` and a new one begun.
    """

    sessions: Annotated[int, Meta(ge=0)] = 1000
    queue_messages: Positive = 10_000
    queue_bytes: Positive = 16 << 20
    total_bytes: Positive = 512 << 20
    expires_s: Positive = 3600
    expires_s_max: Positive = 30 * 86_400
    max_deliver: Annotated[int, Meta(ge=1, le=1 << 20)] = 20
    unsettled_ranges: Positive = 1024
    publisher_away_s: Positive = 3600
    dead_letter_bytes: Positive = 16 << 20


class FoldingSettings(Settings, frozen=True):
    """What subscriptions with a rule behind `then` may remember. At a limit of keys or bytes no new key is taken, which
    the subscription is told once; known keys stay exact.

    keys: Keys of one subscription, such as stations.
    client_keys: Keys of all subscriptions of one client.
    client_bytes: Memory for them, about.
    bytes: Memory for those of all clients of a connection point.
    parts: Readings that compete for a place in a `top`, or values in one window; beyond it the subscription ends, as
        what it tells would be wrong. `every` gives what it holds early.
    forget_s: A key of which nothing has come for so long is forgotten.
    grace_ms: What is due by the clock is told so much later, so that readings that are underway still count; null takes
        2 seconds, or 0.5 more than `timing.role_lost_ms` if that is longer.
    conditions: Defined conditions and shared rules of the whole cluster; each is a durable session.
    shared_lease_s: A shared rule ends about so long after its last subscription.
    """

    keys: Positive = 10_000
    client_keys: Positive = 50_000
    client_bytes: Positive = 16 << 20
    bytes: Positive = 256 << 20
    parts: Annotated[int, Meta(ge=1, le=1_000_000)] = 10_000
    forget_s: Annotated[int, Meta(ge=1, le=366 * 86_400)] = 7 * 86_400
    grace_ms: Annotated[int, Meta(ge=1, le=600_000)] | None = None
    conditions: Annotated[int, Meta(ge=0, le=1000)] = 500
    shared_lease_s: Positive = 3600


class ChainedCondition(Settings, frozen=True):
    """A condition that takes the results of others.

    filter: The filter, with a rule behind `then`.
    of: The names of the others.
    """

    filter: str
    of: str | list[str] = []


class ValidSettings(Settings, frozen=True):
    """Publications with `valid_for`, which later subscribers get too. Beyond a limit they are delivered as any other,
    but not kept.

    publications: Publications that one connection point keeps.
    bytes: Memory for them: payloads and about 400 bytes each.
    for_s_max: The longest `valid_for`, apart from `until unpublished`.
    """

    publications: Positive = 100_000
    bytes: Positive = 64 << 20
    for_s_max: Annotated[int, Meta(ge=1, le=1 << 31)] = 31 * 24 * 3600


class Timing(Settings, frozen=True):
    """When a silent peer counts as gone.

    client_heartbeat_ms: Time between the pings to a client; one that is silent for three of them is disconnected.
    role_heartbeat_ms: Time between the reports of a process to the coordinator.
    role_lost_ms: A process that has not reported for so long is replaced.
    """

    client_heartbeat_ms: Positive = 10_000
    role_heartbeat_ms: Positive = 250
    role_lost_ms: Positive = 1_500


class Transitions(Settings, frozen=True):
    """How layers change their size while the cluster serves.

    strategy: `waves` moves some subscriptions at a time, `all_at_once` all of them together.
    wave_groups: Key groups (of 4096) that one wave moves at most, unless it only fills a new copy of the matchers.
    wave_bytes: Bytes of filters that one wave moves at most.
    slow_switch_ms: When a wave takes longer than this to take effect, queues are long: the next one waits, and is half
        as large.
    start_timeout_ms: Time for a new process to join; it begins anew as long as the process makes progress with loading.
    prepare_timeout_ms: Time for the preparation of a change; then it is given up, and all stays as it was.
    move_clients_ms: When a connection point is to leave and none of its clients has moved for so long, the rest is
        disconnected.
    """

    strategy: Strategy = "waves"
    wave_groups: Annotated[int, Meta(ge=1, le=4096)] = 64
    wave_bytes: Positive = 8 << 20
    slow_switch_ms: Positive = 100
    start_timeout_ms: Positive = 120_000
    prepare_timeout_ms: Positive = 30_000
    move_clients_ms: Positive = 30_000


class Metrics(Settings, frozen=True):
    """What Prometheus reads.

    enabled: false opens no endpoint.
    host: The address that the endpoints listen on, on every machine: loopback, or 0.0.0.0 for all addresses. Other than
        loopback needs `token_file` or `insecure`.
    port: The coordinator's endpoint, which lists the others; 0, or a port that is taken, means any free one, which
        `kittiwake status --json` tells. The others take any.
    token_file: A file with the token that scrapers must send (`Authorization: Bearer`): at least 16 bytes, mode 0600,
        the same on each machine.
    insecure: true allows a host that is not loopback without a token.
    interval_ms: Time between the measurements that each process sends to the coordinator, also without endpoints; with
        a scaling policy its `metrics_interval_s` counts.
    """

    enabled: bool = True
    host: str = "127.0.0.1"
    port: Port = 7390
    token_file: str | None = None
    insecure: bool = False
    interval_ms: Annotated[int, Meta(ge=100, le=60_000)] = 1000


class OutputSettings(Settings, frozen=True):
    """The log of matched publications, for analyses.

    path: A folder in the data directory, which several machines must share, or a URI (`s3://...`, `gs://...`,
        `file:///...`); then only unfinished files are in the data directory, in `output`. null writes nothing, and
        nobody can publish with `ack="stored"`.
    all: true writes publications that match nothing as well, without subscriptions and clients. Refused ones are never
        written.
    segment_bytes: Publications become readable, as a segment, when so many bytes of them have been written.
    segment_age_s: They become readable after this time at the latest.
    compact_below_bytes: Smaller segments of the same day are merged.
    compact_to_bytes: Size up to which segments are merged.
    retention_age_s: Age at which segments are removed; null keeps them. A clock that was set is believed after ten
        minutes.
    retention_bytes: When the segments of one exit point take more than this, the oldest are removed; null keeps them.
    grace_s: How long removed and merged segments stay on disk for those who are reading them.
    """

    path: str | None = None
    all: bool = False
    segment_bytes: Annotated[int, Meta(ge=4096, le=1 << 30)] = 16 << 20
    segment_age_s: Annotated[float, Meta(gt=0, le=3600)] = 5.0
    compact_below_bytes: Annotated[int, Meta(ge=0)] = 8 << 20
    compact_to_bytes: Positive = 64 << 20
    retention_age_s: Positive | None = None
    retention_bytes: Positive | None = None
    grace_s: Annotated[float, Meta(ge=0)] = 60.0


class WebReadings(Settings, frozen=True):
    """The attributes that make a publication a reading on the map, and the time zone in which the page shows times."""

    station: str = "station"
    quantity: str = "quantity"
    time: str = "time"
    latitude: str = "lat"
    longitude: str = "lon"
    timezone: str = "UTC"


class WebHistory(Settings, frozen=True):
    """What the web page's charts are drawn from. raw_days: for how many days single readings are kept."""

    raw_days: Positive = 31


class WebSettings(Settings, frozen=True):
    """The web page: a live map for visitors, and a console for operators.

    enabled: false has `kittiwake up` start no web process.
    host: The address to listen on. Other than loopback needs TLS or `insecure`.
    port: 0 takes any free port. null takes 7380, or any free port where that is taken.
    tls: `{certificate: FILE, key: FILE}`; null takes `client_port.tls` if `host` is not loopback.
    insecure: `no-tls` serves plain HTTP on any host, for a proxy in front that has TLS.
    names: Host names under which the page is served, besides `localhost` and IP addresses.
    proxies: Addresses or networks of proxies whose `X-Forwarded-For` is believed.
    embed: Sites that may show the map in a frame, such as `https://city.example`.
    user: Whom the page logs in as, if the cluster has users. Visitors see what this user may receive.
    password_file: A file with that user's secret; null takes `web.secret` in the data directory.
    ca: A file with the authorities that the page trusts for the cluster's certificate; null trusts the certificate in
        `client_port.tls`.
    title: The page's heading.
    readings: Which attributes hold what, and the time zone of the page.
    limits: A file like `limits.yaml`; null takes that one.
    quantities: What visitors can choose; empty offers all that have a limit.
    outline: The map's background: a GeoJSON file, `madrid` or `laro`; null takes one of these two if the stations lie
        in it.
    tiles: Map tiles, as `https://tiles.example/{z}/{x}/{y}.png`.
    credit: A line below the map that names the sources of data and tiles.
    history: For how many days charts have single readings; hourly means stay.
    grafana: A URL that the console links to.
    viewers: Open pages; one more is refused.
    viewers_per_address: Open pages from one address.
    """

    enabled: bool = True
    host: str = "127.0.0.1"
    port: Port | None = None
    tls: TlsFiles | None = None
    insecure: Literal["no-tls"] | None = None
    names: list[Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]+\Z")]] = []
    proxies: list[str] = []
    embed: list[Annotated[str, Meta(pattern=r"^https?://[A-Za-z0-9*.:-]+/?\Z")]] = []
    user: str = "portal"
    password_file: str | None = None
    ca: str | None = None
    title: str | None = None
    readings: WebReadings = WebReadings()
    limits: str | None = None
    quantities: list[Annotated[str, Meta(min_length=1, max_length=256)]] = []
    outline: str | None = None
    tiles: Annotated[str, Meta(pattern=r"^https?://(\{s\}\.)?[A-Za-z0-9.:-]+/\S+\Z")] | None = None
    credit: str | None = None
    history: WebHistory = WebHistory()
    grafana: Annotated[str, Meta(pattern="^https?://")] | None = None
    viewers: Positive = 2000
    viewers_per_address: Positive = 200


SHIPPED_OUTLINES = ("madrid", "laro")
"""Values of `web.outline` that name a map in the package, not a file."""

LOCAL_OUTPUT = OutputSettings(path="output", retention_age_s=7 * 86_400)
"""Of a cluster without a configuration file, as configs/local.yaml has it; a Config made in Python writes nothing."""


class Config(Settings, frozen=True):
    """A whole cluster.

    name: The cluster's name: small letters, digits and hyphens.
    data_directory: Where the cluster keeps its state, readable by its owner alone; a relative path counts from the
        configuration's folder.
    autoscaler: A file with a scaling policy, relative to the configuration's folder; null leaves the sizes to
        `kittiwake scale`.
    users: A file with the users and what each may do, relative to the configuration's folder; `kittiwake user` writes
        it. null takes `users.yaml` in the data directory; without that file everybody may do everything.
    conditions: Rules that the cluster runs, and whose results it publishes: `NAME: FILTER then RULE`, or `NAME: {of:
        OTHER, filter: FILTER then RULE}`.
    """

    name: Annotated[str, Meta(pattern="^[a-z0-9][a-z0-9-]{0,62}$")] = "local"
    data_directory: str = "~/.local/state/kittiwake/local"
    layers: Layers = Layers()
    client_port: ClientPort = ClientPort()
    ray: RaySettings = RaySettings()
    client_limits: ClientLimits = ClientLimits()
    filters: FilterSettings = FilterSettings()
    flow: Flow = Flow()
    durable: Durable = Durable()
    valid: ValidSettings = ValidSettings()
    timing: Timing = Timing()
    transitions: Transitions = Transitions()
    metrics: Metrics = Metrics()
    autoscaler: str | None = None
    output: OutputSettings = OutputSettings()
    users: str | None = None
    mqtt: MqttSettings = MqttSettings()
    folding: FoldingSettings = FoldingSettings()
    web: WebSettings = WebSettings()
    conditions: dict[str, str | ChainedCondition] = {}

    @property
    def filter_limits(self) -> FilterLimits:
        """The limits of a subscription's filter."""
        return FilterLimits(**msgspec.structs.asdict(self.filters), name_bytes=self.client_limits.name_bytes)

    def definition(self, name: str) -> Definition:
        """Return one of the `conditions`, checked. Raises FilterError, RefusedError."""
        from cluster.conditions.definition import read_definition  # most commands never load the language

        given = self.conditions[name]
        text, of = (given, []) if isinstance(given, str) else (given.filter, given.of)
        definition = read_definition(name, text, [of] if isinstance(of, str) else of, self.filter_limits)
        return msgspec.structs.replace(definition, kind="configured")

    @property
    def directory(self) -> Path:
        """The data directory with `~` resolved."""
        return Path(self.data_directory).expanduser()

    @property
    def web_tls(self) -> TlsFiles | None:
        """The certificate that the web page is served with; None for plain HTTP."""
        plain = is_loopback(self.web.host) or self.web.insecure is not None
        return self.web.tls or (None if plain else self.client_port.tls)

    @property
    def users_file(self) -> Path:
        """The file with the users, whether or not it is there."""
        return self.directory / USERS_FILE if self.users is None else Path(self.users).expanduser()
