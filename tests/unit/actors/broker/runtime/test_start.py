"""A connection point's listen address, and the address advertised to clients."""

import pytest

from actors.broker.runtime.start import _client_port, _named_host
from cluster.config import ClientPort, Config


@pytest.mark.parametrize(
    ("bound", "lane_host", "named"),
    [
        ("0.0.0.0", "192.0.2.7", "192.0.2.7"),
        ("::", "192.0.2.7", "192.0.2.7"),
        ("0.0.0.0", "127.0.0.1", "0.0.0.0"),
        ("192.0.2.9", "192.0.2.7", "192.0.2.9"),
    ],
)
def test_clients_on_other_machines_are_given_a_reachable_address(bound: str, lane_host: str, named: str) -> None:
    assert _named_host(bound, lane_host) == named


def test_another_process_of_a_slot_listens_where_the_first_did() -> None:
    config = Config(client_port=ClientPort(host="0.0.0.0", port=7400, insecure=True))
    assert _client_port(2, config, "") == ("0.0.0.0", 7402)
    assert _client_port(2, config, "192.0.2.7:7444") == ("0.0.0.0", 7444)
    assert _client_port(2, Config(), "127.0.0.1:7444") == ("127.0.0.1", 7444)
