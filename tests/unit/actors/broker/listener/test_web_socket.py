"""A WebSocket passes on the bytes of a frame as they arrive, so that its MQTT packet can be admitted by its header."""

import random

import pytest
from websockets.frames import Frame, Opcode

from actors.broker.listener.web_socket import FIRST_BYTES, WebSocket

REQUEST = (
    b"GET /mqtt HTTP/1.1\r\nHost: broker\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def masked(opcode, data, *, fin=True):
    return Frame(opcode, data, fin).serialize(mask=True)


def logged_in(message_bytes=1 << 20):
    web = WebSocket([], message_bytes, is_local=False)
    web.received(REQUEST)
    web.message([b"CONNACK"])
    web.to_send()
    return web


def test_the_beginning_of_a_large_frame_is_passed_on():
    payload = random.Random(0).randbytes(500_000)
    assert logged_in().received(masked(Opcode.BINARY, payload)[:1014]) == payload[:1000]


@pytest.mark.parametrize("seed", range(20))
def test_the_bytes_arrive_whole_wherever_the_reads_end(seed):
    rng, web = random.Random(seed), WebSocket([], 1 << 20, is_local=False)
    parts = [rng.randbytes(rng.choice((0, 1, 125, 126, 3000))) for _ in range(4)]
    frames = [
        masked(Opcode.BINARY, parts[0]),
        masked(Opcode.BINARY, parts[1], fin=False),
        masked(Opcode.PING, b"are you there"),
        masked(Opcode.CONT, parts[2]),
        masked(Opcode.BINARY, parts[3]),
    ]
    stream, got = REQUEST + b"".join(frames), b""
    while stream:
        size = rng.choice((1, 2, 3, 7, 200, 5000))
        got, stream = got + web.received(stream[:size]), stream[size:]
    assert (got, web.refusal) == (b"".join(parts), "")
    assert web.to_send().endswith(b"\x8a\x0dare you there")


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (masked(Opcode.BINARY, bytes(5000)), "exceeds limit"),
        (Frame(Opcode.BINARY, bytes(500)).serialize(mask=False), "incorrect masking"),
        (masked(Opcode.TEXT, b"x" * 500), "binary messages"),
        (b"\x89" + masked(Opcode.BINARY, bytes(500))[1:], "control frame"),
    ],
    ids=["too large", "unmasked", "text", "a long ping"],
)
def test_an_invalid_frame_is_refused_before_it_is_whole(frame, reason):
    web = logged_in(message_bytes=1000)
    assert web.received(frame[:100]) == b""
    assert reason in web.refusal


def test_the_request_is_bounded():
    web = WebSocket([], 1 << 20, is_local=False)
    web.received(REQUEST[:-2])
    for _ in range(FIRST_BYTES // 4000 + 1):
        web.received(b"Cookie: " + b"x" * 4000 + b"\r\n")
    assert b" 431 " in web.to_send()
    assert web.is_over
