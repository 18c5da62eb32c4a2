import socket

import pytest


@pytest.fixture
def unreachable():
    """An address that refuses connections, and that no other process can take."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"
