"""Follows the tutorial and the first five guides in one folder, and compares the output with what the pages promise.

Each function unpacks all shell blocks of its page, so a new block fails the test until it is handled. A name with an
underscore marks a block that installs software, needs Grafana or systemd, or is run in `tests/docs` or `tests/spark`.
"""

import contextlib
import csv
import json
import re
import shutil

import psycopg

from tests.live.manual_support import first_lines
from tests.support.manual import blocks, page
from tests.support.waiting import wait_for

TUTORIAL = "start/tutorial.md"
GUIDES = re.findall(r"^[1-5]\. \[.+?\]\((how-to/.+?)\)", page("README.md"), re.MULTILINE)


def parsed(lines):
    return [json.loads(line) for line in lines]


def tutorial_block(word):
    (found,) = (block for block in blocks(page(TUTORIAL), "sh") if word in block)
    return found


def wait_for_console(reader, screen, text):
    """Request a screen's data with the address that the broker has printed, until it contains the text."""
    address = re.search(r"the console: (\S+)", reader.broker.messages())[1]
    (key,) = reader.run("kittiwake web --print-key")  # the test's broker has no terminal
    request = f"curl -H 'X-Kittiwake-Token: {key}' -H 'Content-Type: application/json' -d {{}} {address}/{screen}"
    wait_for(lambda: text in "".join(reader.run(request)), lambda: reader.run(request))


def start_as_in(reader, name):
    """Start a broker with the first commands of another guide, unless one runs."""
    if not reader.broker:
        reader.start_broker(blocks(reader.read(name), "sh")[0])


def tutorial(reader, text):
    _install, up, device, subscribe, publish, define, watch, spike, download, listen, sink, stop = blocks(text, "sh")
    reading, alarms, (webhook,) = (parsed(block.splitlines()) for block in blocks(text, "json"))
    reader.start_broker(up)
    for line in blocks(text, "text")[0].splitlines():
        reader.broker.wait_until_it_prints(reader.with_ports(line.removesuffix("#KEY")))
    reader.run(device)

    subscriber = reader.subscribe(subscribe)
    reader.run(publish)
    assert parsed(subscriber.output()) == reading

    reader.run(define)
    subscriber = reader.subscribe(watch)
    reader.run(spike)
    assert [{key: result[key] for key in alarms[0]} for result in parsed(subscriber.output())] == alarms

    def charted():
        return [float(row["value"]) for row in csv.DictReader(reader.run(download))]

    wait_for_console(reader, "devices", '"roof"')
    wait_for_console(reader, "alarm-history", '"smog"')
    published = [float(word) for word in (publish + spike).split() if word.isdigit()]
    wait_for(lambda: charted() == published, lambda: f"the chart has {charted()}")

    receiver = reader.start(listen)
    reader.run(sink)
    assert json.loads(receiver.output()[0]).items() >= webhook.items()

    reader.run(stop)
    reader.broker.output()
    reader.broker = None


def connect_devices(reader, text):
    up, mqtt, zigbee, shell = blocks(text, "sh")
    reader.start_broker(up)
    subscribe, publish = mqtt.splitlines()
    subscriber = reader.start(subscribe)
    # mosquitto_sub does not report that it has subscribed, so the device repeats its reading.
    wait_for(lambda: reader.run(publish) or subscriber.output_so_far(), subscriber.messages)
    assert 'air/28 {"no2": 45.5' in first_lines(subscriber, 1)[0]

    reader.add_settings(*blocks(text, "yaml"))
    assert json.loads(reader.run(zigbee)[-1]).items() >= {"station": "cellar", "lat": 40.41}.items()

    subscriber = reader.subscribe("kittiwake sub 'exists no2 and missing topic' --limit 4")
    (reader.folder / "publish.py").write_text(reader.with_ports(*blocks(text, "python")))
    (reader.folder / "export.csv").write_text("station,no2\nyard,2\n")
    reader.run(f"""python publish.py\nmy-sensor() {{ echo '{{"no2": 1}}'; }}\n{shell}""")
    assert sorted(one["no2"] for one in parsed(subscriber.output())) == [1, 2, 45, 45]


def secure(reader, text):
    up, add_users, permissions, log_in, download = blocks(text, "sh")
    if not (reader.folder / "boss.secret").exists():
        reader.stop_broker()
        reader.start_broker(up)
    reader.run(add_users)
    export, boss, office, publish = permissions.split("\n", 3)
    reader.run(export)
    boss, office = reader.subscribe(boss), reader.subscribe(office)
    publisher = reader.start(publish)
    publisher.output(status=1)
    assert "permission" in publisher.messages()
    assert [(one["station"], one["district"]) for one in parsed(first_lines(boss, 2))] == [("roof", 3), ("roof", 4)]
    assert [one["district"] for one in parsed(first_lines(office, 1))] == [3]
    reader.run(log_in)

    assert "needs a login" in json.loads(*reader.run(tutorial_block("history.csv")))["error"]
    assert reader.run(download)[0].startswith('"station","quantity"')
    reader.add_settings(blocks(text, "yaml")[0])


def write_alarms(reader, text):
    log_in, define, publish, _rules, escalate, watch = blocks(text, "sh")
    start_as_in(reader, "how-to/secure.md")
    reader.run(log_in + define + escalate)
    chat = reader.start(tutorial_block("HTTPServer"))
    reader.run("echo http://127.0.0.1:8099/ > slack.url")
    reader.add_settings(*blocks(text, "yaml"))
    reader.run(publish)
    assert f"The chat shows `{json.loads(*chat.output())['text']}`" in text
    assert [(one["what"], one["per"]) for one in parsed(first_lines(reader.start(watch), 1))] == [("entered", "T1")]


def store_and_chart(reader, text):
    publish, create, _grafana, _pipeline = blocks(text, "sh")
    start_as_in(reader, "how-to/connect-devices.md")
    reader.run(publish)
    wait_for_console(reader, "devices", '"roof"')

    # The tests share a database server, so the user and the database get a name of their own.
    server, database = reader.postgres_url.partition("@")[2].split("/")
    create = re.sub("kittiwake|sensors", f"{database}_guide", create).replace("127.0.0.1", server)
    reader.run(create.replace("sudo -u postgres psql", f"psql {reader.postgres_url}"))
    sink, _lake, aggregates, copy = blocks(text, "yaml")
    reader.add_settings(sink)
    reader.run(f"kittiwake reload\n{publish}")

    with psycopg.connect((reader.folder / "db.url").read_text().strip(), autocommit=True) as connection:

        def rows():
            with contextlib.suppress(psycopg.errors.UndefinedTable):
                return connection.execute("SELECT station, no2 FROM readings ORDER BY time").fetchall()

        wait_for(lambda: rows() == [("roof", 40), ("roof", 55), ("roof", 48)], rows)
    reader.add_settings(aggregates)
    reader.add_settings(copy)


def gateway(reader, text):
    add_user, _install, check, start, subscribe, publish, _service = blocks(text, "sh")
    start_as_in(reader, "how-to/secure.md")
    reader.run(add_user)
    house = reader.folder / "house"
    house.mkdir()
    for name in ("upstream.secret", "ca.pem"):
        shutil.copy(reader.folder / name, house)
    (settings,) = blocks(text, "yaml")
    (house / "edge.yaml").write_text(reader.with_ports(settings + "client_port: {port: 7500}\nmetrics: {port: 0}\n"))

    air, door = (json.loads("".join(reader.run(line, house))) for line in check.splitlines())
    assert (air["attributes"]["topic"], air["removed"], door["rule"]) == ("house-7/kitchen/air", ["name"], "never")

    # The page starts the gateway first, but the test could then publish before the gateway knows the subscription.
    subscriber = reader.subscribe(subscribe)
    reader.start(start, house).wait_until_it_prints("Ctrl-C")
    reader.run(publish, house)
    (reading,) = parsed(first_lines(subscriber, 1))
    assert (reading["t"], "name" in reading, "edge.time" in reading) == (21.5, False, True)


STEPS = {
    TUTORIAL: tutorial,
    "how-to/connect-devices.md": connect_devices,
    "how-to/secure.md": secure,
    "how-to/write-alarms.md": write_alarms,
    "how-to/store-and-chart.md": store_and_chart,
    "how-to/raspberry-pi-gateway.md": gateway,
}


def follow(reader, *names):
    for name in names:
        STEPS[name](reader, reader.read(name))
    reader.run("kittiwake config check broker.yaml")
