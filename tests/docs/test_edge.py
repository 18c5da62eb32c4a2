"""The examples of the pages about the edge and its privacy rules behave as described."""

import json

import pytest
from click.testing import CliRunner

from actors.cli import main
from cluster.uplink.status import EXPLANATIONS
from tests.support.manual import blocks, code, page, table

PRIVACY = page("reference/privacy.md")


def check(folder, text, *words):
    (folder / "edge.yaml").write_text(text.replace("  ca: ca.pem\n", ""))
    result = CliRunner().invoke(main, ["edge", "check", str(folder / "edge.yaml"), *words])
    assert result.exit_code == 0, result.output
    return json.loads(result.output) if words else None


@pytest.mark.parametrize(("measured", "leaves"), table(PRIVACY, "reading", "what is sent"))
def test_the_table_shows_what_leaves(tmp_path, measured, leaves):
    found = check(tmp_path, blocks(PRIVACY, "yaml")[0], code(measured))
    if found["leaves"]:
        assert found["attributes"].pop("edge.time") % 900 == 0
        assert found["attributes"] == json.loads(code(leaves))
    else:
        assert f"nothing: `{found['rule']}`" == leaves


def test_the_alarm_example_is_valid_and_every_counter_is_listed(tmp_path):
    check(tmp_path, blocks(PRIVACY, "yaml")[1])
    assert {code(rule) for rule, _ in table(PRIVACY, "rule", "the reading stayed because")} == EXPLANATIONS.keys()
