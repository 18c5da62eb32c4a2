"""The settings of sinks, and the client ids of their durable sessions."""

import re
from collections.abc import Iterator
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from cluster.config.base import File, Settings

SESSION_PREFIX = "_sink/"
"""A sink's client id is `USER/_sink/NAME`, with a suffix if it has had several processes."""
SESSION_VARIABLE = "sink_session"
"""The context variable that marks a sink's durable session. It is a random id, because session numbers can repeat."""
OUTPUT_VARIABLE = "sink_output"
"""The context variable with a checksum of the `output.path` that the sink has last used. A restore deletes it."""
SINKS_MAX = 100
REFUSING_STATUSES = (400, 413, 422)
"""The HTTP statuses that blame the request's content, so that a retry would fail too."""
UNCLEAR_STATUSES = (403, 500)
"""The HTTP statuses of an outage that a firewall or a failing handler also sends for one request's content."""
UNAVAILABLE_STATUSES = (502, 503, 504)
"""The HTTP statuses with which a proxy reports that its server is down, or has crashed or hung on one request."""

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}")
_LABEL = re.compile(r"(?!(alertname|severity|key|kind)\Z)[A-Za-z_][A-Za-z0-9_]*")
_SQL_TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_ ]*(\(\d+(, ?\d+)?\))?")
_SQL_NAME_BYTES = 63

Seconds = Annotated[float, Meta(gt=0)]
Status = Annotated[int, Meta(ge=300, le=599)]


class SinkKind(NamedTuple):
    extra: str
    modules: tuple[str, ...]
    """The modules that show whether the extra is installed."""
    window: int = 256
    """The receive window. For a destination that writes batches, it is two batches."""
    is_archive: bool = False
    """Whether the destination stores readings, instead of notifying people."""


DESTINATIONS = {
    "webhook": SinkKind("webhooks", ("aiohttp", "httptools")),
    "apprise": SinkKind("apprise", ("apprise",)),
    "alertmanager": SinkKind("webhooks", ("aiohttp", "httptools")),
    "postgres": SinkKind("postgres", ("psycopg",), 8192, is_archive=True),
    "kafka": SinkKind("kafka", ("confluent_kafka",), 4096, is_archive=True),
}
"""The kinds of sink, by their key in `Sink`. `actors/services/sinks/sink.py` creates their destinations."""


class WebhookSink(Settings, frozen=True):
    """Sends one HTTP POST per notification.

    url: The endpoint, `http://...` or `https://...`.
    url_file: A file with the URL, for a URL that is a secret.
    format: `json`, or a plain-text message for `slack`, `teams` or `ntfy`.
    text: The message, in which `{NAME}` stands for a value. null lists all values, and adds no text to `json`.
    secret_file: A file with the signing secret. Several secrets, one per line, give several signatures.
    headers: Further request headers.
    headers_file: A file with further headers that are secret, one `Name: value` per line.
    ca_file: A PEM file with the CA certificates to trust. null uses the system's trust store.
    per: An attribute. Up to 16 requests are then in flight, in order for each of its values.
    timeout_s: The time limit for a request.
    give_up_s: How long a notification is retried before it becomes a dead letter.
    accepted_statuses: Further response statuses that count as a delivery.
    refused_statuses: Further response statuses that make the notification a dead letter, such as 404.
    proxy: An HTTP proxy for the requests, as `http://HOST:PORT`.
    proxy_file: A file with the proxy's URL, for `http://USER:PASSWORD@HOST:PORT`.
    payload: true adds the original payload of an MQTT message to the format `json`.
    """

    url: str | None = None
    url_file: File | None = None
    format: Literal["json", "slack", "teams", "ntfy"] = "json"
    text: str | None = None
    secret_file: File | None = None
    headers: dict[str, str] = {}
    headers_file: File | None = None
    ca_file: File | None = None
    per: str | None = None
    timeout_s: Seconds = 15.0
    give_up_s: Seconds = 86_400.0
    accepted_statuses: tuple[Status, ...] = ()
    refused_statuses: tuple[Status, ...] = ()
    proxy: str | None = None
    proxy_file: File | None = None
    payload: bool = False


class AppriseSink(Settings, frozen=True):
    """Sends one message per notification through Apprise, to mail, SMS, Telegram and other services.

    url: An Apprise URL, such as `mailtos://...`.
    url_file: A file with that URL.
    title: The message's title or subject, in which `{NAME}` stands for a value.
    text: The message, in which `{NAME}` stands for a value. null lists all values.
    give_up_s: How long a notification is retried before it becomes a dead letter.
    """

    url: str | None = None
    url_file: File | None = None
    title: str = "{sink}"
    text: str | None = None
    give_up_s: Seconds = 86_400.0


class AlertmanagerSink(Settings, frozen=True):
    """Keeps the active alarms of conditions firing in a Prometheus Alertmanager, and resolves them.

    url: Alertmanager's address, such as `http://localhost:9093`.
    url_file: A file with the URL, for a URL with a password.
    text: The annotation `summary`, in which `{NAME}` stands for a value. null lists all values.
    labels: Further labels with fixed values, such as the site's name.
    headers_file: A file with further request headers, one `Name: value` per line.
    ca_file: A PEM file with the CA certificates to trust. null uses the system's trust store.
    resend_s: How often all active alarms are sent again, and thus how soon a restarted Alertmanager has them.
    expires_s: How long an alert keeps firing while the sink is down.
    """

    url: str | None = None
    url_file: File | None = None
    text: str | None = None
    labels: dict[str, str] = {}
    headers_file: File | None = None
    ca_file: File | None = None
    resend_s: Seconds = 30.0
    expires_s: Annotated[float, Meta(gt=0, le=1 << 25)] = 3600.0


class PostgresSink(Settings, frozen=True):
    """Writes one row per notification, exactly once.

    table: `TABLE` or `SCHEMA.TABLE`. A missing table or column is created.
    url: The database, such as `postgresql://user@host/database`.
    url_file: A file with the URL, for a URL with a password.
    columns: The attributes that get a column of their own, with its SQL type.
    payload: true writes the original payload of an MQTT message to the column `payload bytea`.
    """

    table: str
    url: str | None = None
    url_file: File | None = None
    columns: dict[str, str] = {}
    payload: bool = False


KAFKA_FILES = (
    *(f"ssl.{name}.location" for name in ("ca", "certificate", "key", "keystore", "crl")),
    "https.ca.location",
    "sasl.kerberos.keytab",
    "sasl.oauthbearer.assertion.private.key.file",
)
"""The Kafka options that name a file. `ssl.ca.location` can also be a folder, or the word `probe`."""


class KafkaSink(Settings, frozen=True):
    """Produces one record per notification.

    servers: The bootstrap servers, as `host:port,host:port`.
    topic: The topic.
    key: The record's key, in which `{NAME}` stands for a value.
    options: Further librdkafka settings, such as `security.protocol`. The files in `ssl.ca.location`,
        `ssl.certificate.location`, `ssl.key.location`, `ssl.keystore.location` and `ssl.crl.location` are relative to
        the configuration file.
    password_file: A file with the value of `sasl.password`.
    payload: true makes the original payload of an MQTT message the record's value, in place of the attributes.
    """

    servers: Annotated[str, Meta(min_length=1)]
    topic: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,249}\Z")]
    key: str = "{publisher}"
    options: dict[str, str | int | float | bool] = {}
    password_file: File | None = None
    payload: bool = False


class Sink(Settings, frozen=True):
    """A subscription and exactly one destination.

    filter: A filter, optionally with a rule. `*` selects every reading.
    user: The user whose permission applies. null lets the sink receive everything.
    password_file: A file with that user's secret.
    policy: What happens when the queue is full: with `block`, a slow destination slows the publishers.
    enabled: false stops the delivery, and keeps the queue.
    timezone: The time zone of the times in a message's text, such as `Europe/Madrid`. null writes ISO 8601 in UTC.
    ignore_mutes: true delivers muted alarms too, as PostgreSQL and Kafka sinks always do.
    time: The time that is sent with a reading: `reading` is when it was taken, and `accepted` when the cluster got it.
    strict_order: true never tries a later notification while an earlier one fails, so a bad one blocks the queue.
    processes: How many processes write to PostgreSQL or Kafka. Each has its own queue, for a share of the publishers.
    """

    filter: str
    user: str | None = None
    password_file: File | None = None
    policy: Literal["drop_oldest", "block"] = "drop_oldest"
    enabled: bool = True
    webhook: WebhookSink | None = None
    apprise: AppriseSink | None = None
    postgres: PostgresSink | None = None
    kafka: KafkaSink | None = None
    alertmanager: AlertmanagerSink | None = None
    timezone: str | None = None
    ignore_mutes: bool = False
    time: Literal["reading", "accepted"] = "reading"
    strict_order: bool = False
    processes: Annotated[int, Meta(ge=1, le=48)] = 1

    @property
    def kind(self) -> str:
        """The key of the destination, such as "webhook"."""
        return next(key for key in DESTINATIONS if getattr(self, key) is not None)

    @property
    def is_archive(self) -> bool:
        return any(kind.is_archive and getattr(self, key) is not None for key, kind in DESTINATIONS.items())

    @property
    def sends_payload(self) -> bool:
        return any(one is not None and one.payload for one in (self.webhook, self.postgres, self.kafka))

    @property
    def subscription(self) -> str:
        from cluster.conditions.recipients import sink_subscription  # most commands need no filter parser

        return sink_subscription(self.filter)


def sink_of(client_id: str) -> str | None:
    """Return the name of the sink that has this client id, or None if it is not a sink's."""
    own = client_id.partition("/")[2]
    return own.removeprefix(SESSION_PREFIX).partition("/")[0] if own.startswith(SESSION_PREFIX) else None


def sink_errors(name: str, sink: Sink) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the path below `sinks.NAME` and the reason for each error in a sink's settings, except its filter."""
    if not _NAME.fullmatch(name):
        yield (), "a sink's name has 1 to 40 letters, digits, hyphens and underscores"
    if sum(getattr(sink, key) is not None for key in DESTINATIONS) != 1:
        yield (), f"needs exactly one of {', '.join(DESTINATIONS)}"
    if (sink.user is None) != (sink.password_file is None):
        yield (), "user and password_file must be set together"
    for key in ("webhook", "apprise", "alertmanager", "postgres"):
        if (section := getattr(sink, key)) is not None and (section.url is None) == (section.url_file is None):
            yield (key,), "needs exactly one of url and url_file"
        if section and key in ("webhook", "alertmanager") and not re.match("(?i)https?://", section.url or "http://"):
            yield (key, "url"), "must begin with http:// or https://"
    if sink.alertmanager is not None and not all(map(_LABEL.fullmatch, sink.alertmanager.labels)):
        yield (
            ("alertmanager", "labels"),
            "a name has letters, digits and _, and is not alertname, severity, key or kind",
        )
    if sink.alertmanager is not None and sink.alertmanager.expires_s < 3 * sink.alertmanager.resend_s:
        yield ("alertmanager", "expires_s"), "must be at least three times resend_s, or active alarms would expire"
    if sink.processes > 1 and not sink.is_archive:
        yield ("processes",), "applies only to postgres and kafka"
    if sink.timezone is not None and sink.is_archive:
        yield ("timezone",), "applies to the text of messages, which this destination does not get"
    if sink.webhook is not None and not re.match("(?i)http://", sink.webhook.proxy or "http://"):
        yield ("webhook", "proxy"), "must begin with http://"
    if sink.webhook is not None and None not in (sink.webhook.proxy, sink.webhook.proxy_file):
        yield ("webhook",), "needs at most one of proxy and proxy_file"
    if sink.webhook is not None and set(sink.webhook.accepted_statuses) & set(sink.webhook.refused_statuses):
        yield ("webhook", "refused_statuses"), "has a status that is also in accepted_statuses"
    if sink.webhook is not None and sink.webhook.payload and sink.webhook.format != "json":
        yield ("webhook", "payload"), "needs the format json"
    if sink.postgres is not None:
        if sink.postgres.payload and "payload" in sink.postgres.columns:
            yield ("postgres", "columns", "payload"), "is the column of the original payload, because `payload` is true"
        parts = sink.postgres.table.split(".")
        if len(parts) > 2 or not all(map(_is_sql_name, parts)):
            yield ("postgres", "table"), f"must be TABLE or SCHEMA.TABLE, each of 1 to {_SQL_NAME_BYTES} bytes"
        for column, kind in sink.postgres.columns.items():
            if not _is_sql_name(column) or column == "attributes":
                yield ("postgres", "columns", column), f"a name has 1 to {_SQL_NAME_BYTES} bytes, and is not attributes"
            if not _SQL_TYPE.fullmatch(kind):
                yield ("postgres", "columns", column), f"{kind!r} is not a SQL type, such as text or float8"


def _is_sql_name(name: str) -> bool:
    return name.isprintable() and 0 < len(name.encode()) <= _SQL_NAME_BYTES
