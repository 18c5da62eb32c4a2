"""`--context` and `--context-from`. `tests/docs/test_rules.py` tests both with `kittiwake sub` on a cluster."""

import io
import shlex

import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.tools.commands.context import follow_context
from actors.tools.commands.why import describe
from cluster.testing import LocalCluster
from tests.support.conversation import conversation


@pytest.mark.parametrize(
    ("command", "code", "said"),
    [
        ("check 'a > $a and b == $b' --context a=4.5 --context 'b=x or true'", 0, 'a > 4.5 and b == "x or true"'),
        ("check 'a in ($a, $b)' --context a=007 --context 'b=\"7\"'", 0, 'a in ("007", "7")'),
        ("check 'a > $a'", 1, "$a has no value: add --context a=VALUE"),
        ("check 'a > $a' --context a=true", 1, "no order"),
        ("check 'a > $a' --context a", 2, "'a' is not NAME=VALUE"),
        ("check 'a > $a' --context '$a=1'", 2, "without the $"),
        ("sub 'exists a then when a > $limit per all' --context limt=1", 1, "add --context limit=VALUE"),
        ("why 'a > $a' - --context a=4", 0, "matches:  yes"),
        ("why 'a > $a' - --context a=5", 1, "matches:  no"),
        ("why lab/0 - --context a=5", 2, "the context of its client"),
    ],
)
def test_values_on_the_command_line(command, code, said):
    result = CliRunner().invoke(main, shlex.split(command), input='{"a": 5}', catch_exceptions=False)
    assert said in result.output
    assert result.exit_code == code


@conversation
async def test_bad_lines_are_reported_and_the_next_ones_count(capsys):
    lines = b'{"class": "SKY", "satellites": []}\n\n\xff\n[1]\n{"lat": 91}\n{"lat": 40, "speed": 1}\r\n'
    async with LocalCluster() as cluster, cluster.connect("me") as me:
        await me.subscribe("near(lat, lon, $lat, 0, 500) and a > $a")
        await follow_context(me, io.BytesIO(lines), {"lat", "a"})
        assert "context:  $lat = 40, $a has no value" in describe(await cluster.admin.why({}, client_id="me", number=0))
    said = [line.partition(":")[0] for line in capsys.readouterr().err.splitlines()]
    assert said == [*(f"--context-from, line {number}" for number in (3, 4, 5)), "context"]
