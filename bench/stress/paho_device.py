"""A paho client that publishes in its own thread, and counts how often it loses its connection."""

from paho.mqtt.client import Client, MQTTMessageInfo
from paho.mqtt.enums import CallbackAPIVersion

from bench.overload.mqtt.network import Address

KEEP_ALIVE_S = 10


class PahoDevice:
    """Connects with a will, and with paho's defaults apart from the keep-alive. Raises OSError."""

    def __init__(self, address: Address, name: str) -> None:
        self.disconnects = 0
        self._name, self._client = name, Client(CallbackAPIVersion.VERSION2, name)
        self._client.on_disconnect = self._count
        self._client.will_set(f"wills/{name}", "gone", qos=1)
        self._client.connect(address.host, address.port, KEEP_ALIVE_S)
        self._client.loop_start()

    @property
    def is_connected(self) -> bool:
        return self._client.is_connected()

    def publish(self, payload: bytes, qos: int) -> MQTTMessageInfo:
        return self._client.publish(f"paho/{self._name}", payload, qos)

    def close(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()

    def _count(self, *_: object) -> None:
        self.disconnects += 1
