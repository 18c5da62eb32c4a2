"""The sink benchmark at a small size."""

import pytest

from bench import sinks
from bench.common import node_red
from tests.support.outside import needs_programs


@pytest.mark.slow
@pytest.mark.skipif(not node_red.is_installed(), reason="run .ci/node-clients")
def test_both_sinks_are_compared_with_their_peers(capsys):
    needs_programs("initdb", "mosquitto")
    sinks.main(["--requests", "200", "--rows", "2000", "--runs", "1"])
    printed = capsys.readouterr().out
    assert (printed.count("x Node-RED\n"), printed.count("x COPY\n")) == (2, 1)
