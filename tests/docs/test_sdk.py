"""The examples of the SDK's manual, executed against a whole cluster in this process."""

from typing import Any

import pytest

from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.conversation import conversation


def example(phrase: str) -> str:
    """Return the one example that holds the phrase, without what it would connect with."""
    examples = manual.blocks(manual.page("reference/sdk.md") + manual.page("reference/durable-sessions.md"), "python")
    found = [code for code in examples if phrase in code]
    assert len(found) == 1
    return found[0].replace("from kittiwake import connect\n", "")


@conversation
async def test_the_first_example_gets_what_it_has_published() -> None:
    printed: list[tuple[Any, ...]] = []
    async with LocalCluster() as local:
        names: dict[str, Any] = {
            "connect": lambda _, client_id: local.connect(client_id),
            "print": lambda *what: printed.append(what),
        }
        exec(example("async def main()").replace("asyncio.run(main())\n", ""), names)
        await names["main"]()
    assert [attributes["no2"] for _, _, attributes in printed] == [45.0, *map(float, range(41, 100))]
    assert {publisher for publisher, _, _ in printed} == {"lab"}


class EnoughError(Exception):
    """The program that the example is part of stops here."""


@conversation
async def test_the_durable_example_takes_up_what_an_earlier_run_has_left() -> None:
    stored: list[Any] = []

    def store(_: int, attributes: dict[str, Any]) -> None:
        stored.append(attributes)
        raise EnoughError

    code = example("durable=True")
    said = code.partition("  # ")[2].partition(", after")[0]
    printed: list[str] = []
    async with LocalCluster() as local, local.connect("station") as station:
        async with local.connect("lab", durable=True) as earlier:
            await earlier.subscribe("no2 > 40")
        await station.publish({"no2": 41.0})
        names: dict[str, Any] = {
            "connect": lambda _, client_id, **settings: local.connect(client_id, **settings),
            "url": "",
            "print": lambda *what: printed.append(" ".join(map(str, what))),
            "store": store,
        }
        exec("async def run():\n" + "".join(f"    {line}\n" for line in code.splitlines()), names)
        with pytest.raises(EnoughError):
            await names["run"]()
    assert printed == [said]
    assert stored == [{"no2": 41.0}]


@conversation
async def test_the_example_of_a_test_passes() -> None:
    names: dict[str, Any] = {}
    exec(example("async def test_alarm"), names)
    await names["test_alarm"]()
