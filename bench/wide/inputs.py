"""Readings, and the MQTT messages in which different devices would send them."""

import json
import random
import struct
from collections.abc import Callable
from typing import Any, NamedTuple

import cbor2

from cluster.mqtt.fields import write_variable

type Reading = dict[str, Any]

QUANTITIES = ("no2", "pm10", "pm25", "o3", "so2")
TIME = "2026-03-01T10:00:00.123456789Z"
UNIX_MS = 1_772_359_200_123


def station_name(number: int) -> str:
    return f"station-{number}"


def readings(rng: random.Random, count: int, stations: int = 200, values: int = 1) -> list[Reading]:
    """Return readings of stations that take turns. Each has its number `n`, and `values` numbers from 0 to 100."""
    names = [*QUANTITIES, *(f"value_{number}" for number in range(values))][:values]
    return [
        {"station": station_name(n % stations), "n": n} | {name: round(rng.uniform(0, 100), 2) for name in names}
        for n in range(count)
    ]


def _numbers(reading: Reading) -> dict[str, float]:
    return {name: value for name, value in reading.items() if name != "station"}


def _json(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


def _nested(reading: Reading) -> bytes:
    return _json({"station": reading["station"], "air": _numbers(reading)})


def _listed(reading: Reading) -> bytes:
    return _json({"station": reading["station"], "values": list(_numbers(reading).values())})


def _line_protocol(reading: Reading) -> bytes:
    fields = ",".join(f"{name}={value}" for name, value in _numbers(reading).items())
    return f"air,station={reading['station']} {fields} {UNIX_MS}000000".encode()


def _senml(reading: Reading) -> bytes:
    first, *others = ({"n": name, "u": "ug/m3", "v": value} for name, value in _numbers(reading).items())
    return _json([{"bn": f"{reading['station']}:", "bt": UNIX_MS / 1000} | first, *others])


def _sparkplug(reading: Reading) -> bytes:
    """Encode the Protocol Buffers message. Each field begins with a byte that has its number and its wire type."""
    time = b"".join(bytes([UNIX_MS >> shift & 127 | (shift < 35) << 7]) for shift in range(0, 42, 7))

    def sized(tag: bytes, data: bytes) -> bytes:
        return tag + write_variable(len(data)) + data

    def metric(name: str, value: float) -> bytes:
        as_double = b"\x20\x0a" + b"\x69" + struct.pack("<d", value)
        return sized(b"\x12", sized(b"\x0a", name.encode()) + b"\x18" + time + as_double)

    metrics = b"".join(metric(name, value) for name, value in _numbers(reading).items())
    return b"\x08" + time + metrics + b"\x18" + write_variable(reading["n"] % 256)


def _zigbee2mqtt(reading: Reading) -> bytes:
    return _json(_numbers(reading) | {"battery": 90, "linkquality": reading["n"] % 256, "last_seen": UNIX_MS})


def _tasmota(reading: Reading) -> bytes:
    energy = {"Total": reading["n"] / 1000, "Power": reading["n"] % 2000, "Voltage": 231}
    return _json({"Time": TIME[:19], "ENERGY": energy, "AIR": _numbers(reading), "TempUnit": "C"})


def _things_stack(reading: Reading) -> bytes:
    ids = {"device_id": reading["station"], "application_ids": {"application_id": "air"}}
    ids |= {"dev_eui": "0004A30B001C0530", "join_eui": "800000000000000C", "dev_addr": "00BCB929"}
    gateway = {
        "gateway_ids": {"gateway_id": "roof", "eui": "9C5C8E00001A05C4"},
        "time": TIME,
        "timestamp": reading["n"],
    }
    gateway |= {"rssi": -35 - reading["n"] % 80, "channel_rssi": -35, "snr": 5.2, "uplink_token": "ChIKEAoEZ3R3MRII"}
    gateway |= {"location": {"latitude": 40.42, "longitude": -3.7, "altitude": 650, "source": "SOURCE_REGISTRY"}}
    rate = {"lora": {"bandwidth": 125_000, "spreading_factor": 7, "coding_rate": "4/5"}}
    uplink = {
        "session_key_id": "AXA50tHUGUucuzS/bCGMNw==",
        "f_port": 1,
        "f_cnt": reading["n"],
        "frm_payload": "gkHe",
        "decoded_payload": _numbers(reading),
        "rx_metadata": [gateway],
        "settings": {"data_rate": rate, "frequency": "868300000", "timestamp": reading["n"], "time": TIME},
        "received_at": TIME,
        "consumed_airtime": "0.056576s",
        "network_ids": {"net_id": "000013", "tenant_id": "ttn", "cluster_id": "eu1"},
    }
    correlation = [f"as:up:{reading['n']:026}"]
    return _json({"end_device_ids": ids, "correlation_ids": correlation, "received_at": TIME, "uplink_message": uplink})


def _chirpstack(reading: Reading) -> bytes:
    uuid = "52f14cd4-c6f1-4fbd-8f87-4025e1d49242"
    device = {"tenantId": uuid, "tenantName": "City", "applicationId": uuid, "applicationName": "air"}
    device |= {"deviceProfileId": uuid, "deviceProfileName": "sensor", "deviceName": reading["station"]}
    gateway = {"gatewayId": "0016c001f153a14c", "uplinkId": reading["n"], "rssi": -35 - reading["n"] % 80, "snr": 10.5}
    gateway |= {"context": "E3OWOQ==", "metadata": {"region_name": "eu868", "region_common_name": "EU868"}}
    modulation = {"lora": {"bandwidth": 125_000, "spreadingFactor": 11, "codeRate": "CR_4_5"}}
    return _json(
        {
            "deduplicationId": f"{uuid[:24]}{reading['n']:012}",
            "time": TIME,
            "deviceInfo": device | {"devEui": "0101010101010101", "tags": {"district": "centre"}},
            "devAddr": "00189440",
            "dr": 1,
            "fCnt": reading["n"],
            "fPort": 1,
            "data": "qg==",
            "object": _numbers(reading),
            "rxInfo": [gateway],
            "txInfo": {"frequency": 867_100_000, "modulation": modulation},
        }
    )


def _jpeg(reading: Reading) -> bytes:
    """Return a JPEG's header, and 20 kB of noise for each value."""
    return b"\xff\xd8\xff\xe0\0\x10JFIF\0" + random.Random(str(reading)).randbytes(20_000 * (len(reading) - 2))


class Format(NamedTuple):
    encode: Callable[[Reading], bytes]
    topic: str = "devices/{}"
    """`{}` stands for the station."""
    decoded: str = "no2 >= 0"
    """A filter that every message matches if the broker has decoded it, or nothing."""


PRESETS = ("zigbee2mqtt", "tasmota", "the-things-stack", "chirpstack")
"""The presets that the formats of the same names need."""
FORMATS = {
    "json": Format(_json),
    "nested": Format(_nested, decoded="air.no2 >= 0"),
    "list": Format(_listed, decoded="`values.1` >= 0"),
    "cbor": Format(cbor2.dumps),
    "line-protocol": Format(_line_protocol),
    "senml": Format(_senml),
    "sparkplug": Format(_sparkplug, "spBv1.0/city/DDATA/node/{}"),
    "zigbee2mqtt": Format(_zigbee2mqtt, "zigbee2mqtt/{}", "no2 >= 0 and exists station"),
    "tasmota": Format(_tasmota, "tele/{}/SENSOR", "AIR.no2 >= 0 and exists station"),
    "the-things-stack": Format(_things_stack, "v3/air/devices/{}/up"),
    "chirpstack": Format(_chirpstack, "application/air/device/{}/event/up"),
}
JPEG = Format(_jpeg, decoded="")
PLAIN = Format(_json, decoded="")
"""Flat JSON, to which a client subscribes by topic alone, as it would at any broker."""
