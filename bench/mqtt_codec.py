"""How fast MQTT's packets are read and written, beside the mqtt5 package, which is compiled Rust.

    uv run python -m bench.mqtt_codec
    uv run python -m bench.mqtt_codec --payload 300 --json

A device's PUBLISH with QoS 1, a topic of 13 bytes and a JSON payload is read from chunks of `--chunk` packets, as a
socket gives them, and written. Both sides take all packets of a chunk and look at topic, payload and packet identifier.
Packets a second of processor time, the best of `--repeats` rounds; a ratio above 1 says that ours is faster.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

import mqtt5

from bench.common.environment import environment
from bench.common.printing import show
from cluster.mqtt.encoding import encode, encode_publish
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from cluster.mqtt.reader import PacketReader

TOPIC = "home/sensor/1"


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark; returns the exit status: 1 if the two read different things."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packets", type=int, default=200_000, help="in one round")
    parser.add_argument("--chunk", type=int, default=100, help="packets that arrive together")
    parser.add_argument("--payload", type=int, default=101, help="bytes")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    payload = b'{"temperature":23.2,"note":"'.ljust(options.payload - 2, b"x") + b'"}'
    packet = PublishPacket(TOPIC, payload, 1, packet_id=7)
    theirs = mqtt5.PublishPacket(TOPIC, payload, qos=mqtt5.QoS(1), packet_id=7)
    chunk = encode(packet, 5) * options.chunk
    rounds = max(1, options.packets // options.chunk)
    reader = PacketReader(1 << 20)
    reader.feed(encode(ConnectPacket(version=5, client_id="bench"), 5))
    old_reader = PacketReader(1 << 20)
    old_reader.feed(encode(ConnectPacket(version=4, client_id="bench"), 4))
    old_chunk = encode(packet, 4) * options.chunk

    def rate(work: Callable[[], object]) -> int:
        """Return packets a second."""
        best = 1e9
        for _ in range(options.repeats):
            begin = time.process_time()
            for _ in range(rounds):
                work()
            best = min(best, time.process_time() - begin)
        return int(rounds * options.chunk / best)

    ours_read = rate(lambda: read(reader, chunk))
    theirs_read = rate(lambda: read_by_mqtt5(chunk))
    ours_written = rate(lambda: [encode_publish(packet, 5) for _ in range(options.chunk)])
    theirs_written = rate(lambda: [theirs.write() for _ in range(options.chunk)])
    figures = {
        "read": ours_read,
        "read_3.1.1": rate(lambda: read(old_reader, old_chunk)),
        "read_by_mqtt5": theirs_read,
        "read_ratio": round(ours_read / theirs_read, 2),
        "written": ours_written,
        "written_by_mqtt5": theirs_written,
        "written_ratio": round(ours_written / theirs_written, 2),
        **environment(),
    }
    show(figures, as_json=options.json)
    return 0 if read(reader, chunk) == read_by_mqtt5(chunk) == options.chunk * (len(payload) + len(TOPIC) + 7) else 1


def read(reader: PacketReader, chunk: bytes) -> int:
    """Read a chunk; return a sum over the fields of its packets."""
    total = 0
    for one in reader.feed(chunk):
        assert type(one) is PublishPacket
        total += len(one.topic) + len(one.payload) + one.packet_id
    return total


def read_by_mqtt5(chunk: bytes) -> int:
    """Do the same with the other package."""
    total, at = 0, 0
    view = memoryview(chunk)
    while at < len(view):
        one, size = mqtt5.read(view[at:])
        assert isinstance(one, mqtt5.PublishPacket)
        total += len(one.topic) + len(one.payload) + (one.packet_id or 0)
        at += size
    return total


if __name__ == "__main__":
    raise SystemExit(main())
