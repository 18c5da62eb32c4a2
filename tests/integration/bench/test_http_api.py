"""The HTTP benchmark at a small size."""

import json

import pytest

from bench import http_api
from bench.common import node_red
from tests.support.outside import needs_programs


@pytest.mark.slow
@pytest.mark.skipif(not node_red.is_installed(), reason="run .ci/node-clients")
def test_publishing_is_compared_with_the_flow(capsys):
    needs_programs("mosquitto")
    assert http_api.main(["--seconds", "0.2", "--runs", "1", "--json"]) == 0
    assert set(json.loads(capsys.readouterr().out)["ratio"]) == {"1_connection", "32_connections"}
