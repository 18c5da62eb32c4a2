"""The settings of the web interface."""

from typing import Annotated, Literal

from msgspec import Meta

from cluster.config.base import File, Port, Positive, Settings
from cluster.config.listeners import TlsFiles

_Word = Annotated[str, Meta(min_length=1, max_length=40)]


class WebReadings(Settings, frozen=True):
    """The attribute names that the map reads from a publication, and the time zone in which it shows times.

    station: The attribute that identifies a station.
    quantity: The attribute that names a reading's quantity, if it has one.
    time: The attribute with the device's timestamp.
    latitude, longitude: The attribute with this coordinate, in degrees.
    timezone: An IANA time zone, such as `Europe/Madrid`.
    time_published: true makes the history date a reading without a timestamp by the clock of the SDK that published it.
    """

    station: str = "station"
    quantity: str = "quantity"
    time: str = "time"
    latitude: str = "lat"
    longitude: str = "lon"
    timezone: str = "UTC"
    time_published: bool = False


class WebHistory(Settings, frozen=True):
    """The history behind the web page's charts.

    raw_days: The number of days for which individual readings are kept.
    """

    raw_days: Positive = 31


class WebPush(Settings, frozen=True):
    """Alarms on visitors' phones, by Web Push.

    contact: A `mailto:` or `https:` URL at which the push services can reach the operator.
    endpoints: The push services that the server may call. An entry also allows the paths below it, and `*.` allows a
    host's subdomains. The defaults are the services of Google, Mozilla, Apple and Microsoft.
    """

    contact: Annotated[str, Meta(max_length=200)]
    endpoints: tuple[str, ...] = (
        "https://fcm.googleapis.com",
        "https://jmt17.google.com/fcm",
        "https://updates.push.services.mozilla.com",
        "https://*.push.apple.com",
        "https://*.notify.windows.com",
    )


class WebSettings(Settings, frozen=True):
    """The web page: a live map for visitors, and a console for operators.

    enabled: false stops `kittiwake up` from starting the web server.
    api: true serves the HTTP API under `/v1/`, through which programs publish and subscribe.
    host: The address to listen on. A non-loopback address requires TLS or `insecure`.
    port: 0 picks any free port. null uses 7380, or any free port if 7380 is in use.
    tls: `{certificate: FILE, key: FILE}`. null uses `client_port.tls` if `host` is not loopback.
    insecure: `no-tls` serves plain HTTP on any host, for use behind a proxy that terminates TLS.
    names: Host names under which the page is served, besides `localhost` and IP addresses.
    proxies: Addresses or networks of proxies whose `X-Forwarded-For` header is trusted.
    embed: Sites that may embed the map in a frame, such as `https://city.example`.
    login: Whether visitors of the map log in as users of the cluster, and then see what their role may receive.
    `required` shows nothing without a login, and needs no `user`.
    user: The user that the web server logs in as, if the cluster has users. Visitors without a login see what this user
    may receive.
    password_file: A file with that user's secret. null uses `web.secret` in the data directory, or in the store.
    ca: A file with the CA certificates used to verify the cluster's certificate. null trusts the certificate in
    `client_port.tls`.
    title: The page's heading.
    noun: The page's word for a station, as singular and plural by language, such as `{en: [truck, trucks]}`. A missing
    language uses the other one's words.
    readings: The attribute names of a reading, and the page's time zone.
    limits: A file of limit values in the format of `limits.yaml`. null uses the bundled file.
    quantities: The quantities that visitors can select. An empty list offers all that have a limit value, and without
    `limits` also the numbers that the devices send, except to visitors without a login if the cluster has users or
    the page is public. A listed quantity without a limit may be a boolean or text state.
    positions: Which positions the map shows. `with_quantity`: only those in readings of an offered quantity.
    `known_devices`: all positions of the devices that have sent such a quantity. `all`: also the other devices. null
    is `all` for logged-in visitors, and `with_quantity` for the others.
    outline: The map's background: a GeoJSON file, `madrid` or `laro`. null uses whichever of these two contains the
    stations, and otherwise the countries of the world.
    tiles: A URL template for map tiles, such as `https://tiles.example/{z}/{x}/{y}.png`.
    credit: An attribution line below the map, for the sources of data and tiles.
    conditions: The conditions whose alarms the map lists. null lists all that the visitor may receive.
    zones: The conditions whose zones are shown to all who may receive their results, also without a login. By default,
    only a condition's owner and logged-in users who may receive everything see its zones.
    history: For how many days charts keep individual readings. Hourly means do not expire.
    grafana: A Grafana URL that the console links to.
    viewers: Maximum open pages. Further ones are refused. Users who have few pages share a reserve of another quarter.
    viewers_per_address: Maximum open pages per client address. It also limits an address's phones without a login.
    push: `{contact: "mailto:ADDRESS"}` lets visitors get alarms on their phones while the page is closed.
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
    password_file: File | None = None
    ca: File | None = None
    title: str | None = None
    readings: WebReadings = WebReadings()
    limits: File | None = None
    quantities: list[Annotated[str, Meta(min_length=1, max_length=256)]] = []
    outline: File | None = None
    tiles: Annotated[str, Meta(pattern=r"^https?://(\{s\}\.)?[A-Za-z0-9.:-]+/\S+\Z")] | None = None
    credit: str | None = None
    history: WebHistory = WebHistory()
    grafana: Annotated[str, Meta(pattern="^https?://")] | None = None
    viewers: Positive = 2000
    viewers_per_address: Positive = 200
    api: bool = False
    login: Literal["none", "optional", "required"] = "optional"
    conditions: Annotated[list[Annotated[str, Meta(min_length=1, max_length=100)]], Meta(max_length=500)] | None = None
    zones: Annotated[list[Annotated[str, Meta(min_length=1, max_length=100)]], Meta(max_length=500)] = []
    noun: dict[Literal["en", "es"], Annotated[list[_Word], Meta(min_length=2, max_length=2)]] = {}
    push: WebPush | None = None
    positions: Literal["with_quantity", "known_devices", "all"] | None = None


SHIPPED_OUTLINES = ("madrid", "laro")
"""Values of `web.outline` that name a bundled map instead of a file."""
