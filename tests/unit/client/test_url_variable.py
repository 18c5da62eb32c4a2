"""A program learns that the environment has chosen its broker. No test here connects."""

import pytest

from cluster.client import connect
from cluster.client.address import DEFAULT_URL
from cluster.errors import ConfigError
from cluster.helpers import log_once


@pytest.fixture(autouse=True)
def _new_process(monkeypatch):
    monkeypatch.setattr(log_once, "_logged", set())


def test_the_broker_that_the_variable_chooses_is_logged_once(monkeypatch, caplog):
    monkeypatch.setenv("KITTIWAKE_URL", "127.0.0.1:1")
    monkeypatch.setenv("KITTIWAKE_USER", "ana")
    monkeypatch.setenv("KITTIWAKE_PASSWORD", "not-a-real-password")
    connect(DEFAULT_URL)
    connect("127.0.0.1:1")
    assert not caplog.messages
    assert connect().url == connect().url == "kittiwake://127.0.0.1:1"
    assert caplog.messages == ["connecting to kittiwake://127.0.0.1:1, which KITTIWAKE_URL names"]


@pytest.mark.parametrize("url", ["", DEFAULT_URL, "127.0.0.1"])
def test_the_default_broker_is_not_logged(monkeypatch, caplog, url):
    monkeypatch.setenv("KITTIWAKE_URL", url)
    connect()
    assert not caplog.messages


@pytest.mark.parametrize("url", ["ana:secret@127.0.0.1", "127.0.0.1?password=secret", "127.0.0.1/secret"])
def test_an_address_with_a_password_is_not_logged(monkeypatch, caplog, url):
    monkeypatch.setenv("KITTIWAKE_URL", url)
    with pytest.raises(ConfigError):
        connect()
    assert not caplog.messages
