"""The shared-rules benchmark runs at a small size, and sharing does not change the notification count."""

import json

from bench import conditions


def test_shared_and_private_rules_emit_equally_many_results(capsys):
    assert conditions.main(["--subscribers", "3", "--readings", "300", "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)
    assert figures["top_private_results"] == figures["top_shared_results"] > 10
    assert figures["count_private_results"] == figures["count_shared_results"] == 300
