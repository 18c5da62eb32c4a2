"""The additional MQTT ports of a connection point, which `mqtt.listeners` configures."""

from collections.abc import Callable
from functools import partial

from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.client_socket import SocketOwner
from actors.broker.listener.clients import Clients
from actors.broker.listener.mqtt_socket import MqttSocket, WebRules
from cluster.config import Config, MqttListener


class ListenerSocket(MqttSocket):
    """An MQTT connection that records its listener's name, and applies the listener's `client_certificates` setting."""

    def __init__(self, owner: SocketOwner, rules: WebRules, settings: MqttListener) -> None:
        super().__init__(owner, rules)
        self.listener = settings.label
        self._certificates = settings.client_certificates

    @property
    def certificate_name(self) -> str:
        """The login name from the client's certificate, or "" if this listener does not use certificates for login."""
        if self._certificates == "optional":
            return super().certificate_name
        return self.common_name if self._certificates == "identity" else ""


async def bind_listeners(
    clients: Clients, config: Config, slot: int, rules: WebRules, files_of: Callable[[str], CertificateFiles | None]
) -> None:
    """Bind the ports with this slot number. Only those of slot 0 can be shared. Raises OSError or ConfigError.

    Args:
        files_of: Loads the certificate, if any, for a key of `Config.ports`.
    """
    for key, listener in config.mqtt_listeners.items():
        port = config.client_port.port_of(listener.port, slot)
        make_socket = partial(ListenerSocket, clients, rules, listener)
        await clients.bind_listener(listener.host, port, make_socket, files_of(key), is_own=slot > 0)
