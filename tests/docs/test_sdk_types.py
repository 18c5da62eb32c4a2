"""The examples of the page on classes and tables print what their comments say."""

import re
import textwrap

import pytest

from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.conversation import simulated


@pytest.mark.parametrize("code", manual.blocks(manual.page("reference/sdk-types.md"), "python"), ids=lambda _: "block")
@simulated
async def test_an_example(code, capsys):
    names = {}
    exec("async def run(client):\n" + textwrap.indent(code, "    "), names)
    async with LocalCluster() as cluster, cluster.connect() as client:
        await names["run"](client)
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", code)
