"""The client addresses that `kittiwake up` and `kittiwake status` show."""

from actors.broker.startup.addresses import client_addresses
from cluster.config import ClientPort, Config


def test_a_shared_address_is_shown_once_and_an_advertised_one_replaces_all():
    status = {"members": [{"client_address": address} for address in ("a:1", "a:1", None, "b:1")]}
    assert client_addresses(Config(), status) == ["a:1", "b:1"]
    assert client_addresses(Config(client_port=ClientPort(advertise="city:7400")), status) == ["city:7400"]
