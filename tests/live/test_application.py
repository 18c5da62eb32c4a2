"""The guide's web services and workers, and a Spark query, run through kills, stops, scaling and a restart."""

import contextlib
import itertools
import signal
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from bench.common.process import free_ports
from cluster import connect_sync
from tests.support.clients.application import Application, post
from tests.support.processes import COMMAND, Up, printed
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.spark, pytest.mark.slow]

SENDERS, TRUCKS = 4, 48
QUERY = """
import os, sys
from kittiwake.spark import follow, number, session, text

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
readings = follow(session("application", master="local[1]"), sys.argv[1], filter="exists km")
writer = readings.select(text("truck"), number("km").alias("seen")).writeStream.format("kittiwake")
writer = writer.option("name", "seen").option("checkpointLocation", "checkpoint").trigger(processingTime="3 seconds")
writer.start(os.environ["KITTIWAKE_URL"]).awaitTermination()
"""


class Trucks:
    """Posts each truck's readings one after the other, alternating between the web servers."""

    def __init__(self, ports):
        self.ports, self.done = ports, threading.Event()
        self.accepted, self.timed_out = [], []

    def send(self, sender):
        for km in itertools.count():
            for truck in (f"T{number}" for number in range(sender, TRUCKS, SENDERS)):
                if self.done.wait(0.05):
                    return
                status = post(self.ports[km % 2], {"truck": truck, "km": km})
                {204: self.accepted, 503: self.timed_out}[status].append((truck, km))


def disturb(app, up, trucks, has_results):
    """Run four workers through all faults, and return those that still run."""

    def settle():
        count = len(app.handled())
        wait_for(lambda: {one.pid for one in workers} <= {one["pid"] for one in app.handled()[count + 100 :]}, app.log)

    def replace(number):
        worker = workers.pop(0)
        worker.send_signal(number)
        assert worker.wait(WAIT_LIMIT_S) == (0 if number == signal.SIGTERM else -number), app.log()
        workers.append(app.start("worker.py"))

    workers = [app.start("worker.py") for _ in range(4)]
    settle()
    replace(signal.SIGTERM)
    settle()
    assert set(Counter(map(reading_of, app.handled())).values()) == {1}, "joining and stopping repeat nothing"
    wait_for(has_results, app.log)
    for size in (2, 1):
        with ThreadPoolExecutor() as pool:
            scaling = pool.submit(printed, [*COMMAND, "scale", f"workers={size}", "--config", str(up.config_path)])
            for number in (signal.SIGKILL, signal.SIGTERM):
                replace(number)
                settle()
            scaling.result()
        if size == 2:
            count = len(trucks.timed_out)
            assert up.stop(signal.SIGINT) == 0
            wait_for(lambda: len(trucks.timed_out) >= count + 2 * SENDERS, "the web servers hang")  # noqa: B023
            up.start()
        settle()
    return workers


def reading_of(record):
    return record["truck"], record["km"]


def test_every_reading_is_handled_in_order_and_repeats_are_marked(tmp_path):
    output = {"path": str(tmp_path / "output"), "all": True, "segment_age_s": 1}
    up = Up(tmp_path, name="application", client_port={"port": free_ports(4)}, output=output)
    with contextlib.ExitStack() as stack:
        stack.callback(up.kill_everything)
        app = stack.enter_context(contextlib.closing(Application(tmp_path, up.start().endpoints[0])))
        pool = stack.enter_context(ThreadPoolExecutor(SENDERS + 1))
        client = stack.enter_context(connect_sync(app.url, client_id="audit", durable=True))
        client.subscribe("exists km", group="billing", per="truck").close()
        results, seen = client.subscribe("exists seen"), []
        reading = pool.submit(seen.extend, ((one.attributes["truck"], one.attributes["seen"]) for one in results))
        trucks = Trucks([app.serve("gunicorn")[1], app.serve("uvicorn", "--no-access-log")[1]])
        query = app.start("-c", QUERY, output["path"])
        stack.callback(trucks.done.set)
        sending = pool.map(trucks.send, range(SENDERS))
        workers = disturb(app, up, trucks, lambda: seen)
        trucks.done.set()
        list(sending)
        accepted = set(trucks.accepted)
        wait_for(lambda: accepted <= set(map(reading_of, app.handled())), lambda: f"workers lack some: {app.log()}")
        wait_for(lambda: accepted <= set(seen) or query.poll(), lambda: f"Spark lacks some: {app.log()}")
        assert query.poll() is None, app.log()
        client.stop()
        reading.result()
        for worker in workers:
            worker.terminate()
        assert [one.wait(WAIT_LIMIT_S) for one in workers] == [0] * 4

    known, by_truck = set(), defaultdict(list)
    for record in app.handled():
        if reading_of(record) in known:
            assert record["repeat"], record
        elif reading_of(record) in accepted:  # one that has timed out may arrive late, or never
            by_truck[record["truck"]].append(record["km"])
        known.add(reading_of(record))
    assert all(kilometres == sorted(kilometres) for kilometres in by_truck.values())
    assert known <= accepted | set(trucks.timed_out)
    assert len(seen) == len(set(seen))
    print(f"{len(accepted)} accepted, {len(trucks.timed_out)} timed out, {len(app.handled()) - len(known)} repeats")
