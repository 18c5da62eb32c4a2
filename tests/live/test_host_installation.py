"""An installation owns only the name `kittiwake`, and works beside any files of its user."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import zipfile
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from bench.common.process import free_ports
from tests.live.host_files import add_namesakes, importers
from tests.support.installed import Account, install, public_folder
from tests.support.manual import ROOT
from tests.support.outside import needs_programs
from tests.support.processes import PATIENT, printed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def from_git():
    """An installation from the URL of a repository, whose only commit has the files of this checkout."""
    with public_folder() as folder:
        repository = folder / "repository"
        subprocess.run(["git", "init", "-q", repository], check=True)
        git = ["git", f"--git-dir={repository}/.git", f"--work-tree={ROOT}", "-c", "user.name=a", "-c", "user.email=a"]
        files = ["pyproject.toml", "README.md", "LICENSE", ".gitignore", "cluster", "actors", "autoscaler", "configs"]
        subprocess.run([*git, "add", *files], cwd=ROOT, check=True)
        subprocess.run([*git, "commit", "-qm", "all"], check=True)
        yield install(f"kittiwake @ git+{repository.as_uri()}", folder / "venv")


@pytest.fixture(params=["installation", "from_git"])
def crowded(request):
    """An account whose working directory has a `cluster.py` and other files that no process may import."""
    with public_folder() as folder, contextlib.closing(Account(folder, request.getfixturevalue(request.param))) as one:
        add_namesakes(one.work)
        one.own(one.work)
        yield one
        assert importers(one.work) == {}


@pytest.fixture
def receiver():
    """An HTTP server that records the bodies of POST requests."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.bodies, server.url = [], f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def configure(account, **settings):
    ports = {"client_port": {"port": free_ports(1)}, "mqtt": {"port": 0}, "web": {"port": 0}, "metrics": {"port": 0}}
    account.write("broker.yaml", json.dumps({**ports, "timing": {"role_lost_ms": PATIENT.role_lost_ms}, **settings}))
    return f"kittiwake://127.0.0.1:{ports['client_port']['port']}"


@contextlib.contextmanager
def broker(account, **settings):
    """Run `kittiwake up`, and provide its URL. It must stop without a failure."""
    url = configure(account, **settings)
    with (log := account.home / "log").open("w") as file:
        process = account.popen(["kittiwake", "up", "--config", "broker.yaml"], stderr=file)
    try:
        wait_for(lambda: "Ctrl-C ends it" in log.read_text() or process.poll() is not None, log.read_text)
        yield url
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0
    finally:
        print(log.read_text())


def test_the_wheel_has_one_package_with_the_lines_of_the_source(wheel):
    with zipfile.ZipFile(wheel) as archive:
        names = {name.partition("/")[0] for name in archive.namelist() if ".dist-info/" not in name}
        assert names == {"kittiwake"}
        assert [name for name in archive.namelist() if "__pycache__" in name] == []
        installed = archive.read("kittiwake/actors/launch.py").decode()
    assert installed.replace("from kittiwake.", "from ") == (ROOT / "actors/launch.py").read_text() != installed


WHEEL_NAMES = """
import sys
import kittiwake.actors.cli
assert "kittiwake.cluster.client" not in sys.modules

from kittiwake.actors.launch import launch
from kittiwake.cluster.spark.session import session as function
from kittiwake.cluster.spark import opening, session
from kittiwake.cluster.client import connect
assert connect is kittiwake.connect and session is function
assert opening._log.name == "cluster.spark.opening"
print(launch.__module__)
"""


def test_a_wheel_has_only_the_names_inside_the_package(account):
    assert account.printed(["python", "-c", WHEEL_NAMES]) == "kittiwake.actors.launch\n"
    find = "import importlib.util, kittiwake; print(importlib.util.find_spec('cluster'))"
    assert account.printed(["python", "-c", find]) == "None\n"


def test_an_editable_installation_has_the_names_of_a_wheel(tmp_path):
    printed = subprocess.check_output([sys.executable, "-c", WHEEL_NAMES], cwd=tmp_path, text=True)
    assert printed == "actors.launch\n"


OWN_MODULES = """
import actors.lead, autoscaler.rules, cluster
from kittiwake import connect_sync
from kittiwake.testing import LocalCluster

with LocalCluster() as local, connect_sync(local.url) as client:
    readings = client.subscribe("exists name")
    client.publish({"name": f"{actors.lead.NAME} {autoscaler.rules.NAME} {cluster.NAME}"})
    print(next(readings).attributes["name"])
"""


def test_a_program_imports_its_own_modules_of_those_names(account):
    account.write("actors/__init__.py", "")
    for name in ("actors/lead.py", "autoscaler/rules.py", "cluster.py"):
        account.write(name, f"NAME = {name!r}")
    program = account.write("program.py", OWN_MODULES)
    assert account.printed(["python", program]) == "actors/lead.py autoscaler/rules.py cluster.py\n"


def test_the_demo_and_its_spark_report(crowded):
    configure(crowded)
    crowded.printed(["python", "-m", "kittiwake", "demo", "--config", "broker.yaml", "--limit=2000", "--report=out"])
    assert "<svg" in (crowded.work / "out/report.html").read_text()


def test_a_sink_the_pipeline_and_a_streaming_job(crowded, receiver):
    def status():
        return json.loads(crowded.run(["kittiwake", "status", "--json", "--config", "broker.yaml"]).stdout)

    def loaded():
        return [table["rows"] for table in (status().get("pipeline") or {}).get("tables", [])]

    output = {"path": str(crowded.work / "log"), "segment_age_s": 0.5}
    sinks = {"archive": {"filter": "exists no2", "webhook": {"url": receiver.url}}}
    with broker(crowded, output=output, pipeline={"to": "lake"}, sinks=sinks) as url:
        crowded.printed(["kittiwake", "pub", "--url", url, '{"station": "a", "no2": 95, "time": 1700000000}'])
        wait_for(lambda: loaded() == [1], lambda: str(status()))
        wait_for(lambda: receiver.bodies, lambda: str(status()))
    assert b"no2" in receiver.bodies[0]
    crowded.printed(["kittiwake", "analyse", "delay", "--input=log", "--to=stored", "--until-caught-up", "--memory=1g"])
    assert list(crowded.work.glob("stored/**/*.parquet"))


def test_a_cluster_of_two_hosts(installation, from_git):
    needs_programs("initdb", "ip")
    if os.geteuid() or subprocess.run(["unshare", "--net", "--pid", "--fork", "true"], capture_output=True).returncode:
        pytest.skip("run the tests as root, which may create namespaces")
    with public_folder() as folder:
        command = [sys.executable, "-m", "tests.live.two_hosts", *map(str, (folder, installation, from_git))]
        report = json.loads(printed(command))
    assert len({member["host"] for member in report["status"]["members"]}) == 2
    assert (report["received"], report["importers"]) == ([2, 3], [{}, {}])
