"""Reads the CSV file that gives fixed sensors a position and other attributes (`mqtt.devices`).

The file is read once, before the cluster starts, and its rows travel to the connection points inside the configuration.
Every connection point therefore uses the same table, also on another machine or after a restart. A row that cannot be
used is an error, because its device would otherwise be missing from the map without notice.
"""

import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from cluster.config import Config
from cluster.config.listeners import MqttDevices
from cluster.errors import ConfigError
from cluster.helpers.log_once import warn_once
from cluster.helpers.quantities import plural
from cluster.language.geo import is_place, is_position
from cluster.language.normal import Value
from cluster.payloads.degrees import degrees_of, pair_in
from cluster.payloads.flattening import NAME_BYTES
from cluster.payloads.positions import COORDINATES
from cluster.readings.source import ENCODING_SCOPE, Publication, ReadingsError
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile

DEVICES_MAX = 100_000

_STANDARD_NAMES: Final = {
    **{name: name for name in ("station", "device", "topic", "altitude")},
    **dict.fromkeys(("lat", "latitude", "latitud"), "lat"),
    **dict.fromkeys(("lon", "lng", "long", "longitude", "longitud"), "lon"),
}
"""Maps well-known column names, in lower case, to attribute names."""
_NO_KEY = re.compile(r"(?:no|nr|num|n[°º]|#|row|index|fid|objectid|lat|lon|altitude)\.?", re.IGNORECASE)
"""Matches the names of row numbers and coordinates, by which few messages identify their device."""
_LIKELY_COORDINATES: Final = tuple(
    re.compile(rf"{names}|coord(?:inate)?s|geo.?point|^(?:geometry|wkt)$", re.IGNORECASE)
    for names in (
        r"latit|breite|northing|(?<![a-z])(?:lat|y)(?![a-z])|lat.?l(?:on|ng)|^ycoord",
        r"longit|länge|easting|(?<![a-z])(?:long?|lng|x)(?![a-z])|lat.?l(?:on|ng)|^xcoord",
    )
)
"""Find the columns to suggest for the latitude and the longitude. `X` and `Y` may as well be metres on a floor plan."""


def with_devices(config: Config) -> Config:
    """Return the configuration with the rows of its device file filled in. Raises ConfigError."""
    devices = config.mqtt.devices
    devices = MqttDevices(devices) if isinstance(devices, str) else devices
    if devices is None or not devices.file:
        return config
    try:
        devices = _read(devices, config.client_limits.string_bytes)
    except ReadingsError as error:
        # The table reader suggests the options of `kittiwake replay`.
        text = re.sub(r"--decimal (.)", r'mqtt.devices.decimal: "\1"', str(error))
        text = text.removesuffix(ENCODING_SCOPE).replace("--encoding", "`devices: {file: FILE, encoding: NAME}`")
        text = re.sub(r"(, or say that these are names:|;) --names-in-line.*", "", text)
        raise ConfigError(f"mqtt.devices: {text}") from error
    return replace(config, mqtt=replace(config.mqtt, devices=devices))


def describe_devices(config: Config) -> list[str]:
    """Return a line with the numbers of devices and positions in the table, if there is one, and with its key."""
    devices = config.mqtt.devices
    if not isinstance(devices, MqttDevices) or not devices.rows:
        return []
    positions = [one for row in devices.rows.values() if is_position(*(one := (row.get("lat"), row.get("lon"))))]
    lats, lons = (sorted(float(str(one[at])) for one in positions) for at in (0, 1))
    extent = f" (latitude {lats[0]:g} to {lats[-1]:g}, longitude {lons[0]:g} to {lons[-1]:g})" if positions else ""
    return [
        f"mqtt.devices: {plural(len(devices.rows), 'device')}, {len(positions):,} with a position{extent}. "
        f"A message finds its row by the attribute {devices.key!r}, such as {next(iter(devices.rows))!r}; "
        "mqtt.devices.key names another column"
    ]


def _read(devices: MqttDevices, string_bytes: int) -> MqttDevices:
    """Return the settings with the attributes that identify a device, and with each device's other attributes."""
    path = devices.file
    # The first pass only finds the columns, so an ambiguous number must not fail it.
    form = CsvFile(path, TableOptions(decimal=".", encoding=devices.encoding, keep_totals=True)).form
    columns = [column.name for column in form.columns if column is not None]
    names = _attribute_names(devices, columns)
    # Any other first column stays the key, because a table such as `dev_eui,station` gives devices their names.
    known = [name for name in ("topic", "device", "station") if name in names.values()]
    first = names[columns[0]]
    key, second_key = (_STANDARD_NAMES.get(one.lower(), one) for one in (devices.key, devices.second_key))
    if second_key and second_key not in names.values():
        raise ReadingsError(f"{path}: has no column {second_key}, which mqtt.devices.second_key names")
    if not key and known and _NO_KEY.fullmatch(first):
        if first in COORDINATES or known[0] == "topic":
            key = known[0]
        else:  # some devices do send their row's number, and then the other column need not be unique
            try:
                return _read(replace(devices, key=known[0], second_key=second_key or first), string_bytes)
            except ReadingsError as error:
                warn_once(f"mqtt.devices: the key is the first column, {first}, because of {error}")
    key = key or first
    if key not in names.values() or key in COORDINATES or len(columns) < 2:
        raise ReadingsError(
            f"{path}: needs a column that identifies the device, and others with its attributes; found "
            f"{', '.join(columns)}. The first column identifies the device, unless mqtt.devices.key names another"
        )
    if "topic" in names.values() and key != "topic":
        raise ReadingsError(f"{path}: a column called topic must be the first column, or be named by mqtt.devices.key")
    as_text = tuple(column for column in columns if names[column] in (key, *COORDINATES))
    table = CsvFile(
        path, TableOptions(decimal=devices.decimal, text=as_text, encoding=devices.encoding, keep_totals=True)
    )
    rows: dict[str, dict[str, Value]] = {}
    for cells in table:
        row: Publication = {names[column]: value for column, value in cells.items()}
        if key not in row:
            raise ReadingsError(f"{path}: the row with {_shown(row.values())} has no {key}")
        identifier = str(row.pop(key))
        if identifier in rows:
            raise ReadingsError(f"{path}: {key} {identifier!r} occurs twice")
        if len(rows) >= DEVICES_MAX:
            raise ReadingsError(f"{path}: more than {DEVICES_MAX:,} devices")
        where = f"{path}: {key} {identifier!r}"
        if devices.latitude and devices.latitude.lower() == devices.longitude.lower() and "lat" in row:
            if (pair := pair_in(row["lat"])) is None:
                raise ReadingsError(f'{where} has the position {row["lat"]!r}; expected one such as "40.42, -3.71"')
            row["lat"], row["lon"] = pair
        rows[identifier] = _checked(row, where, string_bytes)
    if unplaced := [name for name, row in rows.items() if "lat" in row and not is_position(row["lat"], row["lon"])]:
        # The row stays as it is, or a position that it has hidden would appear on a public map.
        warn_once(
            f"mqtt.devices: {path}: a pair such as 0, 0 is no position, and replaces that of the messages of "
            f"{_shown(unplaced)}; leave both cells empty to keep theirs"
        )
    doubts = [note for kind, note in table.report.notes.items() if kind == "joined"]  # possibly stray quotes
    for problem in (*table.report.troubles, *doubts):
        raise ReadingsError(str(problem))
    if not rows:
        raise ReadingsError(f"{path}: lists no device")
    return replace(devices, key=key, second_key=second_key, rows=rows)


def _attribute_names(devices: MqttDevices, columns: list[str]) -> dict[str, str]:
    path = devices.file
    names = {column: _STANDARD_NAMES.get(column.lower(), column) for column in columns}
    for name, column in (("lon", devices.longitude), ("lat", devices.latitude)):  # a column with both becomes `lat`
        named = [one for one in columns if column and one.lower() == column.lower()]
        if column and not named:
            raise ReadingsError(f"{path}: has no column {column!r} for the position; found {', '.join(columns)}")
        names |= dict.fromkeys(named, name)
    if not set(COORDINATES) & set(names.values()):
        lat, lon = (next(filter(pattern.search, columns), "") for pattern in _LIKELY_COORDINATES)
        if lat and lon:
            warn_once(
                f"mqtt.devices: {path} gives no positions, because no columns are called lat and lon. Write "
                f"`devices: {{file: ..., latitude: {lat!r}, longitude: {lon!r}}}` if these hold WGS 84 degrees. "
                "Projected coordinates must be converted first"
            )
    for column, name in names.items():
        if list(names.values()).count(name) > 1:
            raise ReadingsError(f"{path}: two columns mean {name}; rename {column!r} or the other one")
        if name[0] == "\0" or len(name.encode()) > NAME_BYTES:
            raise ReadingsError(f"{path}: {column[:40]!r} cannot be the name of an attribute")
    return names


def _checked(row: Publication, where: str, string_bytes: int) -> Publication:
    """Validate a device's attributes, and convert its position to decimal degrees."""
    if ("lat" in row) != ("lon" in row):
        raise ReadingsError(
            f"{where} has only one of lat and lon; mqtt.devices.latitude and longitude name the columns"
        )
    if "lat" in row:
        row |= zip(COORDINATES, _place(str(row["lat"]).strip(), str(row["lon"]).strip(), where), strict=True)
    for name, value in row.items():
        if isinstance(value, str) and len(value.encode()) > string_bytes:
            raise ReadingsError(f"{where} has a {name} longer than client_limits.string_bytes")
    return row


def _place(lat_text: str, lon_text: str, where: str) -> tuple[float, float]:
    lat, lon = degrees_of("lat", lat_text), degrees_of("lon", lon_text)
    if lat is not None and lon is not None and is_place(lat, lon):
        return lat, lon
    swapped_lat, swapped_lon = degrees_of("lat", lon_text), degrees_of("lon", lat_text)
    cause = ""
    if swapped_lat is not None and swapped_lon is not None and is_place(swapped_lat, swapped_lon):
        cause = ". The columns seem to be swapped"
    elif max(abs(lat or 0), abs(lon or 0)) > 1000:
        cause = ". The coordinates seem to be projected, or to have lost their decimal mark; export them as EPSG:4326"
    raise ReadingsError(
        f"{where} has lat {lat_text!r} and lon {lon_text!r}; expected degrees from -90 to 90 and from -180 to 180 "
        f"(WGS 84){cause}"
    )


def _shown(values: Iterable[Value]) -> str:
    return ", ".join(map(str, values))[:80]
