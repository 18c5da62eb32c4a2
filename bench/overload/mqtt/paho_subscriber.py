"""A persistent paho subscriber with default settings, which prints a line for each message as `mosquitto_sub` does."""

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
