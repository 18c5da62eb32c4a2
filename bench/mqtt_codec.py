"""Compare the speed of the MQTT codec with the mqtt5 package, which is written in Rust.

    uv run python -m bench.mqtt_codec --payload 300 --json

Both codecs encode and decode QoS 1 PUBLISH packets with a 13-byte topic and a JSON payload. Results are packets per CPU
second in the best of `--repeats` rounds. A ratio above 1 means that Kittiwake is faster. The exit status is 1 if the
codecs decode different values.
"""

import argparse
import time
from collections.abc import Callable

import mqtt5

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s_per_call
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from cluster.mqtt.reader import PacketReader

TOPIC = "home/sensor/1"


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packets", type=int, default=200_000, help="packets per round")
    parser.add_argument("--chunk", type=int, default=100, help="packets that arrive together")
    parser.add_argument("--payload", type=int, default=101, help="payload size in bytes")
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
        def job() -> None:
            for _ in range(rounds):
                work()

        best = min(cpu_s_per_call(job, time.process_time) for _ in range(options.repeats))
        return int(rounds * options.chunk / best)

    ours_read = rate(lambda: read(reader, chunk))
    theirs_read = rate(lambda: read_by_mqtt5(chunk))
    ours_written = rate(lambda: [encode(packet, 5) for _ in range(options.chunk)])
    theirs_written = rate(lambda: [theirs.write() for _ in range(options.chunk)])
    results = {
        "read": ours_read,
        "read_3.1.1": rate(lambda: read(old_reader, old_chunk)),
        "read_by_mqtt5": theirs_read,
        "read_ratio": round(ours_read / theirs_read, 2),
        "written": ours_written,
        "written_by_mqtt5": theirs_written,
        "written_ratio": round(ours_written / theirs_written, 2),
        **environment(),
    }
    show(results, as_json=options.json)
    return 0 if read(reader, chunk) == read_by_mqtt5(chunk) == options.chunk * (len(payload) + len(TOPIC) + 7) else 1


def read(reader: PacketReader, chunk: bytes) -> int:
    """Decode a chunk of packets and return a checksum of their fields."""
    total = 0
    for one in reader.feed(chunk):
        assert type(one) is PublishPacket
        total += len(one.topic) + len(one.payload) + one.packet_id
    return total


def read_by_mqtt5(chunk: bytes) -> int:
    """Decode a chunk with the mqtt5 package and return the same checksum as `read`."""
    total, at = 0, 0
    view = memoryview(chunk)
    while at < len(view):
        one, size = mqtt5.read(view[at:])
        assert isinstance(one, mqtt5.PublishPacket)
        total += len(one.topic) + len(one.payload) + (one.packet_id or 0)
        at += size
    return total


if __name__ == "__main__":
    raise SystemExit(run_alone(main))
