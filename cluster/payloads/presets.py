"""Built-in payload rules for common devices and network servers.

Each preset maps what its source sends to the names that the map reads by default: `station`, `time`, `lat` and `lon`,
and `pm10` and `pm25` for particulate sensors. A gateway's position is never used as the position of a device.
"""

from typing import Final, NamedTuple

from cluster.payloads.remembered import SAVED_LOCATION


class Preset(NamedTuple):
    """One topic pattern of a preset. The fields have the same meaning as in `PayloadRule`."""

    topic: str
    attributes: dict[str, list[str]]
    root: str = ""
    value: str = "value"
    numbers: bool = False
    format: str = "auto"
    timezone: str | None = "UTC"
    """The zone of a time that has none. None is for devices that send their local time, whose zone is unknown."""
    unless: str = ""
    """A regular expression. The pattern does not apply to a topic in which the expression is found."""
    registered: tuple[str, ...] = ()
    """The path prefixes of a location that the server has on file. It applies only to a device that sends none."""
    suffix: str = ""
    """The end of a side topic that is read like the device's own topic, unless another payload rule matches it."""
    batch_key: str = ""
    """The key that holds a batch: a payload with only this key has a list of readings under it."""


def _position(*objects: str) -> dict[str, list[str]]:
    """Return the payload paths to try for `lat`, `lon` and `altitude`.

    `objects` are the path prefixes of the objects that may hold a position, in order of preference.
    """
    spellings = {
        "lat": ("latitude", "lat", "Latitude"),
        "lon": ("longitude", "lon", "lng", "Longitude"),
        "altitude": ("altitude", "alt"),
    }
    return {name: [path + key for path in objects for key in keys] for name, keys in spellings.items()}


_NAMED_BY_TOPIC: Final = {"station": ["device"]}
_TASMOTA_PARTICULATES: Final = ("SDS0X1", "PMS5003", "PMS3003", "HPMA115S0", "VINDRIKTNING")
_AIRROHR_PARTICULATES: Final = ("SDS_", "PMS_", "SPS30_", "HPM_", "NPM_", "SEN5X_", "")
_SHELLY_RPC: Final = _NAMED_BY_TOPIC | {"time": ["params.ts"]}
_FIWARE: Final = _NAMED_BY_TOPIC | {"time": ["TimeInstant", "time", "ts"]}
_ESPHOME_ENTITIES: Final = (
    "sensor|binary_sensor|text_sensor|switch|light|fan|cover|valve|climate|number|select|text|lock|button|event|update"
    "|date|time|datetime|alarm_control_panel"
)
_HOMIE_ATTRIBUTE: Final = r"/\$(?!stats/).*"
"""Finds a description of a device, node or property. The statistics of Homie 3 are readings."""
_TELEGRAF: Final = {"station": ["host", "tags.host"], "time": ["time", "timestamp"]}

PRESETS: Final[dict[str, tuple[Preset, ...]]] = {
    "the-things-stack": (
        Preset(
            "v3/{app}/devices/{device}/up",
            {
                "station": ["device", "end_device_ids.device_id"],
                "time": ["received_at", "uplink_message.received_at"],
                **_position("", "gps_1.", SAVED_LOCATION, "uplink_message.locations.user."),
                "rssi": ["uplink_message.rx_metadata.0.rssi"],
                "snr": ["uplink_message.rx_metadata.0.snr"],
            },
            root="uplink_message.decoded_payload",
            registered=("uplink_message.locations.user.",),
        ),
    ),
    "chirpstack": (
        Preset(
            "application/{app}/device/{device}/event/up",
            {
                "station": ["deviceInfo.deviceName", "deviceName", "device"],
                "time": ["time", "publishedAt", "rxInfo.0.time"],
                **_position("", "deviceInfo.tags.", "tags."),
                "rssi": ["rxInfo.0.rssi"],
                "snr": ["rxInfo.0.snr", "rxInfo.0.loRaSNR"],
            },
            root="object",
            registered=("deviceInfo.tags.", "tags."),
        ),
    ),
    "zigbee2mqtt": (
        Preset(
            "zigbee2mqtt/{device...}",
            _NAMED_BY_TOPIC | {"time": ["last_seen"]},
            unless=r"/(bridge|set|get)(/|$)|/(availability|action)$",
        ),
    ),
    "tasmota": (
        Preset(
            "tele/{device}/+",
            {
                **_NAMED_BY_TOPIC,
                "time": ["Time"],
                **_position("GPS."),
                "pm10": [*(f"{sensor}.PM10" for sensor in _TASMOTA_PARTICULATES), "SPS30.PM10"],
                "pm25": [*(f"{sensor}.PM2.5" for sensor in _TASMOTA_PARTICULATES), "SPS30.PM2_5"],
            },
            timezone=None,
        ),
    ),
    "shelly": (
        Preset("{device}/events/rpc", _SHELLY_RPC, root="params"),
        Preset("shellies/{device}/events/rpc", _SHELLY_RPC, root="params"),
        Preset("shellies/{device}/sensor/{name}", _NAMED_BY_TOPIC, value="{name}"),
        Preset("shellies/{device}/{name...}", _NAMED_BY_TOPIC, value="{name}", unless=r"/(command|set)$"),
        Preset("{device}/status/{component}", _NAMED_BY_TOPIC),
    ),
    "owntracks": (
        Preset(
            "owntracks/{device...}",
            _NAMED_BY_TOPIC | {"time": ["tst"]} | _position(""),
            unless=r"/(beacon|cmd|dump|event|info|status|step|waypoints?)$",
            suffix="/event",
        ),
    ),
    "sensor.community": (
        Preset(
            "airrohr/#",
            {
                "station": ["esp8266id", "esp32id", "sensor.id"],
                "time": ["timestamp", "GPS_timestamp"],
                "lat": ["GPS_lat", "location.latitude"],
                "lon": ["GPS_lon", "location.longitude"],
                "altitude": ["GPS_height", "location.altitude"],
                "pm10": [f"{sensor}P1" for sensor in _AIRROHR_PARTICULATES],
                "pm25": [f"{sensor}P2" for sensor in _AIRROHR_PARTICULATES],
            },
            registered=("location.",),
        ),
    ),
    "fiware": (
        Preset("/json/+/{device}/attrs", _FIWARE, numbers=True),
        Preset("/ul/+/{device}/attrs", _FIWARE, numbers=True, format="ultralight"),
        Preset("/json/+/{device}/attrs/{name}", _FIWARE, value="{name}", numbers=True),
        Preset("/ul/+/{device}/attrs/{name}", _FIWARE, value="{name}", numbers=True),
    ),
    "esphome": (
        Preset(
            "{device}/+/{name}/state",
            _NAMED_BY_TOPIC,
            value="{name}",
            unless=rf"^homeassistant/|^(?!.*/({_ESPHOME_ENTITIES})/[^/]*/state$)",
        ),
        *(
            Preset(f"{{device}}/{entity}/{{name}}/{{aspect}}/state", _NAMED_BY_TOPIC, value="{name}.{aspect}")
            for entity in ("climate", "cover", "fan", "valve")
        ),
    ),
    "homie": tuple(
        Preset(root + "/{device}/{node}/{name}", _NAMED_BY_TOPIC, value="{node}.{name}", unless=_HOMIE_ATTRIBUTE)
        for root in ("homie/5", "homie")
    ),
    "telegraf": (  # the level is not called `device`, which is a tag of Telegraf's disks
        Preset("telegraf/{host}/+", _TELEGRAF, batch_key="metrics"),
        Preset("telegraf/{host}/{plugin}/{name...}", _TELEGRAF, value="{plugin}.{name}"),
    ),
}
"""The built-in presets by name, each with its topic patterns.

If a payload rule names a preset and sets its own `topic`, it gets the settings of the preset's first pattern.
"""

CLOCKS: Final = frozenset(name for each in PRESETS.values() for one in each for name in one.attributes.get("time", ()))
"""The values that presets use as the time. Together with a preset's `station` and `device`, they measure nothing."""

LOCATION_OR_WILL: Final = "location or will"
"""OwnTracks sends both on one topic. Only the payload identifies a will that another broker has published."""
HOMIE_STATE: Final = "homie state"
HOST_STATE: Final = "host_state"
"""The topic of a host application in Sparkplug 2.2, which is outside the namespace."""

KINDS_BY_PAYLOAD: Final = {
    # Any other payload stays a reading, because a topic such as users/online may carry a count.
    "availability": rb'(?i)\A(?:(?P<availability>\Z)|\s*(?:\{\s*"state"\s*:\s*)?"?'
    rb"(?:(?P<online>online|true)|(?P<offline>offline|false))\b)",
    LOCATION_OR_WILL: rb'(?P<will>"_type"\s*:\s*"lwt")',
    HOMIE_STATE: rb"\A(?:(?P<offline>lost|disconnected|false)|(?P<online>.)|(?P<availability>))",
    HOST_STATE: rb"\A(?P<bridge>ONLINE|OFFLINE)\Z",
}
"""For these side topics, the group found in the payload names the kind of message. Without any, it is a reading."""

SIDE_TOPICS: Final[dict[str, tuple[tuple[str, str, str], ...]]] = {
    "the-things-stack": (
        ("command", r"/down/(push|replace)$", "/up"),
        ("response", r"/down/\w+$", "/up"),
        ("discovery", r"/join$", "/up"),
        ("reading", r"/(location/solved|service/data|up/normalized)$", "/up"),
    ),
    "chirpstack": (
        ("command", r"/command/\w+$", "/event/up"),
        ("response", r"/event/(ack|txack|log|error)$", "/event/up"),
        ("discovery", r"/event/join$", "/event/up"),
        ("bridge", r"(^|/)gateway/[0-9a-f]{16}/(event|state|command)/\w+$", "#"),
    ),
    "zigbee2mqtt": (
        ("availability", r"/availability$", ""),
        ("bridge", r"/bridge/(state|info|devices|definitions|groups|event|health|log|logging)$", "/bridge"),
        ("bridge", r"/bridge/(request|response|config|extensions|converters)(/.*)?$", "/bridge"),
        ("command", r"/[sg]et(/.*)?$", ""),
        ("reading", r"/action$", ""),
    ),
    "tasmota": (
        ("availability", r"/LWT$", "/SENSOR"),
        ("discovery", r"/INFO\d$", "/SENSOR"),
        ("discovery", r"^tasmota/discovery/", "#"),
        ("command", r"^(?!.*\btele/)(|.*?/)cmnd/(.*/)?.*", r"\1tele/\2SENSOR"),
        ("reading", r"^(?=.*/STATUS(?:8|10)$)(|.*?/)stat/(.*/)?.*", r"\1tele/\2SENSOR"),
        ("response", r"^(?!.*\btele/)(?=.*/[A-Z][A-Z0-9_]*$)(|.*?/)stat/(.*/)?.*", r"\1tele/\2SENSOR"),
    ),
    "shelly": (
        ("command", r"^shellies/command$", "#"),
        ("discovery", r"^shellies/announce$", "#"),
        ("availability", r"/online$", "/events/rpc"),
        ("discovery", r"/announce$", "/events/rpc"),
        ("command", r"/(command(/.*)?|(?<=/\d/)set|(?<!/events/)rpc)$", "/events/rpc"),
    ),
    "owntracks": (
        ("command", r"/cmd$", ""),
        ("discovery", r"/(dump|info|status|waypoints?)$", ""),
        ("reading", r"/(beacon|event|step)$", ""),
        (LOCATION_OR_WILL, r"$", ""),
    ),
    "fiware": (
        ("command", r"^(?:/json|/ul)?(/[^/]*/[^/]*)/cmd$", r"/json\1/attrs"),
        ("response", r"/cmdexe$", "/attrs"),
        ("discovery", r"^(?:/json|/ul)?(/[^/]*/[^/]*)/configuration/(commands|values)$", r"/json\1/attrs"),
    ),
    "esphome": (
        ("discovery", r"^esphome/(discover|ping)(/[^/]*)?$", "#"),
        ("availability", r"/status$", "/sensor//state"),
        ("response", r"/debug$", "/sensor//state"),
        ("command", rf"/({_ESPHOME_ENTITIES})(/[^/]*){{1,2}}/(command|install)$", "/sensor//state"),
        ("reading", r"/(climate|cover|fan|valve)/[^/]*/[^/]*/state$", "/sensor//state"),
    ),
    "homie": (
        ("command", r"/\$broadcast/", "#"),
        (HOMIE_STATE, r"/\$(state|online)$", "//"),
        *(("discovery", _HOMIE_ATTRIBUTE, missing_levels) for missing_levels in ("//", "/", "")),
        ("command", r"/set$", ""),
    ),
}
"""The other topics of each preset's devices, as (kind of message, regular expression, replacement).

The first entry applies whose replacement turns the topic into one of the rule's own, which then names the device. This
also works for a rule with another `topic`. The replacement `#` is for topics that belong to no device.
"""

STANDARD_TOPICS: Final = (
    r"(?:^|/)(?:(?P<discovery>homeassistant/(?:[^/]+/){2,3}config$)|(?P<bridge>homeassistant/status$|spBv1\.0/STATE/)"
    r"|spBv1\.0/[^/]*/[ND](?:(?P<command>CMD)|(?P<offline>DEATH))/)|(?P<host_state>^STATE/[^/]*$)"
)
"""Finds the side topics that need no preset. The group's name is the kind of message."""
