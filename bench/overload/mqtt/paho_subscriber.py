"""A persistent paho subscriber with default settings, which prints a line for each message as `mosquitto_sub` does.

python -m bench.overload.mqtt.paho_subscriber CLIENT_ID TOPICS PORT [CA_FILE]
"""

from __future__ import annotations

import sys

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion


def main(name: str, topics: str, port: str, authority: str | None = None) -> None:
    client = Client(CallbackAPIVersion.VERSION2, name, clean_session=False)

    def subscribe(*_: object) -> None:
        client.subscribe(topics, 1)

    client.on_connect = subscribe
    client.on_message = lambda *_: print(1, flush=True)
    if authority:
        client.tls_set(authority)
    client.connect("localhost" if authority else "127.0.0.1", int(port))
    client.loop_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
