"""The helpers that `test_privacy.py` shares with other test modules."""

from cluster.config import settings_from
from cluster.uplink.privacy.results import definitions_of, with_definitions
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading

PLACE = {"place": ["lat", "lon"], "metres": 1000}
POWER = {"number": "power", "step": 100}

TEN_US = 1_798_279_200_000_000
MEASURED_US = TEN_US + 451_000_000


def settings(**rules):
    return settings_from(rules, PrivacySettings, "privacy")


TTN = {
    "end_device_ids": {"device_id": "one"},
    "received_at": "2026-12-26T10:07:31Z",
    "uplink_message": {
        "decoded_payload": {"kind": "air", "name": "Anabel"},
        "locations": {"user": {"latitude": 40.4172, "longitude": -3.7037}},
    },
}


def result(name, config, /, **attributes):
    facts = {"condition": name, "what": "entered", "at": MEASURED_US / 1e6, "condition_scope": "all"}
    reading = Reading(attributes | facts, None, "\0condition/3/abc", 1, f"condition/{name}", MEASURED_US)
    return with_definitions(reading, definitions_of(config))
