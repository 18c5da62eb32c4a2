"""Processes load only the libraries and layers that they use."""

import shlex
import subprocess
import sys

import pytest

from actors.broker.startup import ray_worker
from actors.broker.startup.local_ray import _with_own_worker

PROGRAM = """
import sys
from actors.broker.startup.lean_ray import keep_ray_lean

keep_ray_lean()
import actors.broker.runtime.start, actors.broker.storage.output_lock, actors.slice_actor, requests
from ray._private import serialization

serialization.serialization_addons.apply(None)
print(sorted({"urllib3", "pyarrow", "cluster.client", "cluster.connection_point.machine"} & sys.modules.keys()))
print(requests.Session is sys.modules["requests"].sessions.Session)
"""


@pytest.mark.full
def test_a_slice_starts_without_unused_modules_and_can_still_load_them():
    pytest.importorskip("ray")
    output = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert output.stdout == "[]\nTrue\n"


@pytest.mark.full
def test_the_launcher_loads_neither_the_data_path_nor_the_uplink():
    modules = (
        "actors.tools.commands.broker, actors.launch, actors.broker.edge.site, actors.tools.lifecycle.reloading, "
        "actors.services.web.child"
    )
    program = f"import sys, {modules}; print({{'numpy', 'actors.broker.uplink.gateway'}} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "set()\n"


@pytest.mark.parametrize("script", ["/lib/default_worker.py", '"/my lib/default_worker.py"'])
def test_workers_start_through_the_own_entry_point(script):
    before = '--python_worker_command=python "/my lib/setup_worker.py" -s'
    own = subprocess.list2cmdline([ray_worker.__file__])
    assert _with_own_worker(f"{before} {script} --a") == f"{before} -P {own} {script} --a"
    assert _with_own_worker(f"--other= {script}") == f"--other= {script}"


def test_a_worker_starts_although_only_the_launcher_can_import_kittiwake(tmp_path):
    script = tmp_path / "default_worker.py"
    script.write_text("import sys; print(sys.argv[1:], 'requests' in sys.modules)")
    _, *arguments = shlex.split(_with_own_worker(f"--python_worker_command=python {script} --a"))
    output = subprocess.run([sys.executable, "-I", "-S", *arguments], capture_output=True, text=True, timeout=60)
    assert output.stdout == "['--a'] True\n", output.stderr
