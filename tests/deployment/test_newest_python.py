"""The SDK installs on the newest Python that conda-forge has, and passes its tests there."""

import os
import subprocess
from pathlib import Path

import pytest

from actors.broker.process.extras import RAY_PYTHON
from tests.support.outside import needs_programs

ROOT = Path(__file__).parents[2]
NEEDS_SPARK = "tests/unit/client/test_sdk_module.py::test_the_manual_teaches_only_its_names"


@pytest.mark.slow
def test_the_sdk_passes_its_tests_on_the_newest_python(tmp_path):
    def run(*command, expected=0):
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
        assert done.returncode == expected, done.stdout[-20_000:] + done.stderr
        return done.stdout + done.stderr

    needs_programs("micromamba", "uv")
    conda, python = tmp_path / "conda", tmp_path / "venv/bin/python"
    environment = os.environ | {"UV_PROJECT_ENVIRONMENT": str(tmp_path / "venv"), "KITTIWAKE_SKIP_LOCK": "1"}
    run("micromamba", "create", "--yes", "--prefix", conda, "--override-channels", "--channel", "conda-forge", "python")
    run("uv", "sync", "--no-default-groups", "--group", "sdk-tests", "--python", conda / "bin/python")
    tests = ("tests/unit/client", "tests/integration/client", "--deselect", NEEDS_SPARK)
    run(python, "-m", "pytest", "-n0", "--strict-skips", "--basetemp", tmp_path / "tests", *tests)
    if int(run(python, "-c", "import sys; print(sys.version_info.minor)")) > RAY_PYTHON[1]:
        (config := tmp_path / "broker.yaml").write_text(f"data_directory: {tmp_path}/data")
        assert "`up` needs Ray" in run(python, "-m", "kittiwake", "up", "--config", config, expected=1)
