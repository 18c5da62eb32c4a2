"""Serialises the protocol state of an MQTT connection for another process of the same cluster and version.

The state is pickled, so that a new field cannot be forgotten. Only the objects that all connections share are replaced
by those of the other process. The bytes must come from a trusted process (`actors/broker/listener/socket_passing.py`).
"""

import io
import pickle
from typing import Any

from cluster.helpers.empty import NO_DEQUE, NO_DICT, NO_LIST, NO_SET
from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import NO_PROPERTIES
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import KnownTopics


class StateCodec:
    """Encodes and decodes objects that contain one `MqttConnection`."""

    def __init__(self, settings: MqttSettings, topics: KnownTopics, payloads: PayloadReader) -> None:
        self._payloads = payloads
        self._shared = settings, topics, topics.names, NO_DEQUE, NO_DICT, NO_LIST, NO_SET, NO_PROPERTIES

    def encode(self, state: object, payloads: PayloadReader) -> bytes:
        """Encode a state whose connection reads its payloads with `payloads`."""
        places = {id(one): place for place, one in enumerate((payloads, *self._shared))}
        data = io.BytesIO()
        _Pickler(data, places).dump((payloads.client_state(), state))
        return data.getvalue()

    def decode(self, data: bytes) -> Any:
        payloads = self._payloads.for_client()
        client_state, state = _Unpickler(io.BytesIO(data), (payloads, *self._shared)).load()
        payloads.continue_client(*client_state)
        return state


class _Pickler(pickle.Pickler):
    def __init__(self, data: io.BytesIO, places: dict[int, int]) -> None:
        super().__init__(data)
        self._places = places

    def persistent_id(self, obj: object) -> int | None:
        return self._places.get(id(obj))


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: io.BytesIO, shared: tuple[object, ...]) -> None:
        super().__init__(data)
        self._shared = shared

    def persistent_load(self, pid: int) -> object:
        return self._shared[pid]
