"""A broker distinguishes a gateway's result from an imitation after a second hop, whatever either hop hides."""

import pytest

from cluster.config import config_from, settings_from
from cluster.uplink.forms import Route
from cluster.uplink.privacy.results import definitions_of
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading
from cluster.wire.origin import Origin, write_origin
from cluster.wire.results import is_forwarded_result
from tests.support.cluster.uplink import GATEWAY

RULE = "temp is number then when temp > 8 per truck"
ALARM = {"condition": "warm", "what": "entered", "key": "truck-1"}
HIDES = {"without": ["edge.publisher"]}
LINK = Route(stamp=lambda reading: write_origin(reading.attributes, Origin("region")))


def forwarded(route, rules, reading):
    privacy = Privacy(settings_from(rules, PrivacySettings, "privacy"), b"salt")
    return route.outgoing(reading, privacy, 0).reading.attributes


@pytest.mark.parametrize("route", [GATEWAY, LINK], ids=["gateway", "link"])
@pytest.mark.parametrize("second", [{}, HIDES, {"only": list(ALARM)}], ids=["open", "hides", "only"])
@pytest.mark.parametrize("first", [{}, HIDES], ids=["open", "hides"])
def test_a_second_hop_keeps_results_and_imitations_apart(first, second, route):
    warm = tuple(definitions_of(config_from({"conditions": {"warm": RULE}})).values())
    for publisher in ("condition/warm", "device"):
        reading = Reading(dict(ALARM), publisher=publisher, computed_by=warm)
        relayed = Reading(forwarded(GATEWAY, first | {"results": ["warm"]}, reading), publisher="site/uplink")
        assert is_forwarded_result(forwarded(route, second, relayed)) == (publisher != "device")


def test_a_result_is_attested_although_its_reading_came_from_a_gateway_further_down():
    warm = tuple(definitions_of(config_from({"conditions": {"warm": RULE}})).values())
    result = Reading(
        ALARM | {"edge.time": 1.0, "edge.publisher": "truck"}, publisher="condition/warm", computed_by=warm
    )
    assert is_forwarded_result(forwarded(GATEWAY, {"results": ["warm"]}, result))
