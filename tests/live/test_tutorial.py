"""Runs the tutorial's commands in an empty folder, and compares their output with what the tutorial shows.

The installation step is left out, and free ports replace the default ones.
"""

import csv
import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from bench.common.process import free_ports
from tests.live.support import Terminal
from tests.support.manual import blocks, page
from tests.support.processes import end
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(
        not (shutil.which("mosquitto_pub") and shutil.which("curl")), reason="apt-get install mosquitto-clients curl"
    ),
]


def test_from_a_device_to_an_alarm_to_a_chart_to_a_webhook(tmp_path):
    port = free_ports(4)
    text = page("start/tutorial.md").replace("1883", str(port + 1)).replace("7380", str(port + 2))
    text = text.replace("8099", str(port + 3))
    ports = f"client_port: {{port: {port}}}\nmqtt: {{port: {port + 1}}}\nweb: {{port: {port + 2}}}\n"
    text = text.replace("name: tutorial\n", f"name: tutorial\n{ports}metrics: {{port: 0}}\n")
    _install, up, device, subscribe, publish, define, watch, publish_more, download, listen, add_sink, stop = blocks(
        text, "sh"
    )
    reading, alarms, (webhook,) = ([json.loads(line) for line in block.splitlines()] for block in blocks(text, "json"))
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "KITTIWAKE_URL": f"kittiwake://127.0.0.1:{port}",
        "no_proxy": "127.0.0.1",
    }
    terminals = []

    def start(commands):
        terminals.append(Terminal(commands, tmp_path, environment, len(terminals)))
        return terminals[-1]

    try:
        broker = start(up)
        for line in blocks(text, "text")[0].splitlines():
            broker.wait_until_it_prints(line.removesuffix("KEY"))
        start(device).output()

        subscriber = start(subscribe)
        subscriber.wait_until_it_prints("subscribed")
        start(publish).output()
        assert [json.loads(line) for line in subscriber.output()] == reading

        start(define).output()
        subscriber = start(watch)
        subscriber.wait_until_it_prints("subscribed")
        start(publish_more).output()
        results = [json.loads(line) for line in subscriber.output()]
        assert [{key: result[key] for key in alarms[0]} for result in results] == alarms

        def charted():
            return [float(row["value"]) for row in csv.DictReader(start(download).output())]

        published = [float(word) for word in (publish + publish_more).split() if word.isdigit()]
        wait_for(lambda: charted() == published, lambda: f"the chart has {charted()}")

        receiver = start(listen)
        start(add_sink).output()
        assert json.loads(receiver.output()[0]).items() >= webhook.items()

        start(stop).output()
        broker.output()
    finally:
        for terminal in terminals:
            end(terminal.process)
