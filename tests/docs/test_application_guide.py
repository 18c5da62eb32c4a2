"""The examples of "Use the SDK in an application" run under the real frameworks."""

import contextlib
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import connect_sync
from cluster.testing import LocalCluster
from tests.support.clients.application import EXAMPLES, Application, post
from tests.support.selection import slow
from tests.support.waiting import WAIT_LIMIT_S, wait_for


@pytest.fixture
def app(tmp_path):
    with LocalCluster() as local, contextlib.closing(Application(tmp_path, local.url)) as app:
        yield app
        assert "Traceback" not in app.log()


@pytest.fixture
def client(app):
    with connect_sync(app.url) as client:
        yield client


def kilometres(stream, count):
    return sorted(stream.get(WAIT_LIMIT_S).attributes["km"] for _ in range(count))


@pytest.mark.full
@pytest.mark.parametrize("words", ["uvicorn", "gunicorn --preload", slow("gunicorn --worker-class gevent")])
def test_a_web_service_publishes(app, client, words):
    stream = client.subscribe()
    server, port = app.serve(*words.split())
    with ThreadPoolExecutor(6) as pool:
        assert set(pool.map(lambda km: post(port, {"truck": "T1", "km": km}), range(24))) == {204}
    assert kilometres(stream, 24) == list(range(24))
    server.terminate()
    assert server.wait(WAIT_LIMIT_S) == 0


@pytest.mark.slow
def test_celery_tasks_publish(app, client):
    stream = client.subscribe()
    (app.folder / "sender.py").write_text(
        "from tasks import report, signals\n"
        "signals.worker_ready.connect(lambda **_: [report.delay('T1', km) for km in range(6)], weak=False)\n"
    )
    worker = app.command("celery", "--include", "sender")
    assert kilometres(stream, 6) == list(range(6))
    worker.terminate()
    assert worker.wait(WAIT_LIMIT_S) == 0


@pytest.mark.full
@pytest.mark.parametrize("program", ["archiver.py", "worker.py"])
def test_sigterm_neither_loses_nor_repeats_a_reading(app, program):
    with connect_sync(app.url, client_id="archiver", durable=True) as client:
        client.subscribe("exists km")
        client.subscribe("exists km", group="billing", per="truck").close()
        client.publish_many({"truck": "T1", "km": km, "signal": signal.SIGTERM * (km % 4 == 3)} for km in range(20))
    for count in (4, 8):
        assert app.start(program).wait(WAIT_LIMIT_S) == 0
        assert [one["km"] for one in app.handled()] == list(range(count))


NOTEBOOK = """
import sys, threading, time
from IPython import InteractiveShell

run = InteractiveShell().run_cell
for _ in range(3):
    run(sys.argv[1]).raise_error()
while sum(one.name == "kittiwake client" for one in threading.enumerate()) > 1:
    time.sleep(0.01)
print("ready", flush=True)
assert run(sys.argv[2]).result == [{"km": 1}]
"""


@pytest.mark.slow
def test_a_repeated_notebook_cell_leaves_one_client(app, client):
    notebook = app.start("-c", NOTEBOOK, EXAMPLES["a notebook cell"], EXAMPLES["the next cell"])
    wait_for(lambda: "ready" in app.log(), app.log)
    client.publish({"km": 1})
    assert notebook.wait(WAIT_LIMIT_S) == 0


@pytest.mark.full
def test_trio_publishes(app, client):
    stream = client.subscribe()
    assert app.start("with_trio.py").wait(WAIT_LIMIT_S) == 0
    assert kilometres(stream, 1) == [12.5]


@pytest.mark.slow
def test_the_example_of_a_test_passes(app):
    assert (
        app.start("-m", "pytest", "--disable-plugin-autoload", "--keep-duplicates", *["test_tasks.py"] * 2).wait(
            WAIT_LIMIT_S
        )
        == 0
    ), app.log()
