"""The readiness message for a service manager."""

import secrets
import socket

from actors.broker.startup.services import notify_ready


def test_the_message_reaches_an_abstract_socket(monkeypatch):
    name = f"kittiwake-{secrets.token_hex(8)}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        notify_ready()
        assert manager.recv(100, socket.MSG_DONTWAIT) == b"READY=1"


def test_a_missing_socket_costs_only_a_warning(monkeypatch, tmp_path, caplog):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    notify_ready()
    assert "cannot be notified" in caplog.text
