"""The broker uses a client's original of a split message only if it gives exactly the published readings."""

import msgspec
import pytest

from cluster.config import ClientLimits
from cluster.connection_point.publishing.originals import split_message_of
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.wire.columns import UINT32, pack
from cluster.wire.content import payload_attributes
from cluster.wire.frames import Publish
from cluster.wire.split import publications_of

LIMITS = ClientLimits()


def message(payload, topic="log/a", **values):
    return msgspec.msgpack.encode({**payload_attributes(payload, 1, False, 65_536), **values, "topic": topic})


READINGS = [message(b'{"t":%d}' % one, t=one) for one in (1, 2)]


def split(original, **fields):
    frame = Publish(1, 1, pack(UINT32, map(len, READINGS)), b"".join(READINGS), **fields)
    return split_message_of(frame, original, PayloadReader((PayloadRule("log/#", split=True),)), "", LIMITS)


def test_an_original_that_gives_the_readings_is_used():
    assert publications_of(split(message(b'[{"t": 1}, {"t": 2}]')), LIMITS.string_bytes) == READINGS


@pytest.mark.parametrize(
    "original",
    [
        b"\xc1",
        msgspec.msgpack.encode({"topic": "log/a"}),
        message(b'[{"t": 1}, {"t": 3}]'),
        message(b'[{"t": 1}, {"t": 2}, {"t": 3}]'),
        message(b'[{"t": 1}, {"t": 2}]', topic="log/b"),
        message(b'[{"t": 1}, {"t": 2}]', topic="other"),
        message(b'[{"t": 1}, {"t": 2}]', topic=5),
        message(b'[{"t": 1}, {"t": 2}]' + b" " * 5000),
        message(b"[%b]" % b",".join([b"1"] * 1001)),
    ],
    ids=range(9),
)
def test_any_other_original_is_not(original):
    assert split(original) == b""


def test_readings_under_different_keys_are_not_one_message():
    assert split(message(b'[{"t": 1}, {"t": 2}]'), valid_for_ms=5, keys=["a", "b"]) == b""
