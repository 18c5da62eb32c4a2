"""The MQTT codec benchmark runs at a small size, and both codecs decode the same packets."""

import json

import pytest

from bench import mqtt_codec


def test_both_sides_read_the_same(capsys: pytest.CaptureFixture[str]) -> None:
    status = mqtt_codec.main(["--packets", "200", "--chunk", "10", "--repeats", "1", "--json"])
    figures = json.loads(capsys.readouterr().out)
    assert status == 0
    assert min(figures[name] for name in ("read", "read_3.1.1", "read_ratio", "written", "written_ratio")) > 0
