"""The tests of the public suites that Kittiwake does not pass, and why. Sections are those of MQTT 5.0."""

import re

REASONS = {
    r"400204d2 came in place of 400304d210": "PUBACK may say that nobody has subscribed, and need not (3.4.2.1)",
    r"(AUTH F|CONNACK (issue )?2|DISCONNECT E|PUBREL 6)[1-9A].*: e00181 came in place of e00182": (
        "reserved flags make a packet malformed (2.1.3); Mosquitto says protocol error"
    ),
    r"(topic 0|82 QoS 3|retain handling=3|short 3).*: e00182 came in place of e00181": (
        "no topic, QoS 3 or retain handling 3 is a protocol error (3.3.2.1, 3.8.3, 3.10.3); Mosquitto says malformed"
    ),
    r"(mid 0|zero mid|F0 long): e0018[12] came": "either of two reasons fits the packet; both brokers disconnect",
    r"proto ver 2.*: 20020001 came": "a protocol level below 3 is refused in the format of 3.1.1, not that of 5",
    r"v3.1 .*CONNECT 14 ok": "flags in the first byte of CONNECT are refused before the version is known",
    r"Dup flow\*3": "a repeated QoS 2 message gets PUBREC each time (4.3.3); Mosquitto disconnects at the third",
    r"test_flow_control2": "a client may exceed the Receive Maximum, because MQTT.js does",
    r"test_subscribe_failure.*AssertionError": "it wants a topic forbidden to a client without a login",
}
"""Maps a regular expression for `NAME: FAILURE` to the known reason for that failure."""


def reason_for(failure: str) -> str:
    """Return why a test fails, "" if that is not known."""
    return next((reason for pattern, reason in REASONS.items() if re.search(pattern, failure)), "")
