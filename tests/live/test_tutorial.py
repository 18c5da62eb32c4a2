"""The tutorial and the first five guides work as written, in the order of the index and each on its own."""

import contextlib

import pytest

from cluster.config import load_config
from tests.live.first_guides import GUIDES, TUTORIAL, follow
from tests.live.manual_support import Reader
from tests.support.outside import needs_programs


@pytest.fixture
def reader(tmp_path, store_url):
    needs_programs("mosquitto_pub", "curl", "psql")
    with contextlib.closing(Reader(tmp_path, store_url)) as reader:
        yield reader
        reader.stop_broker()


@pytest.mark.slow
def test_the_tutorial_and_the_first_five_guides_work_in_the_order_of_the_index(reader):
    assert len(GUIDES) == 5
    follow(reader, TUTORIAL, *GUIDES)

    config = load_config(reader.folder / "broker.yaml")
    assert config.sinks.keys() == {"pager", "chat", "archive"}
    assert (config.mqtt.payloads[0].preset, config.mqtt.listeners[0].name) == ("zigbee2mqtt", "lan")
    assert {"smog", "warm"} <= set(" ".join(reader.run("kittiwake condition list")).split())


@pytest.mark.slow
@pytest.mark.parametrize("name", GUIDES)
def test_each_guide_works_in_an_empty_folder_and_can_be_secured_afterwards(reader, name):
    follow(reader, *dict.fromkeys([name, "how-to/secure.md"]))
