"""Isolates the tests from the machine, and provides the servers that they share."""

import gc
import os
import sys
from pathlib import Path

import pytest

from actors.broker.process.logs import stop_logging
from actors.launch import prepare_environment
from bench.common import environment
from bench.common.servers import PostgresServer, s3_server
from tests.support.home import enter_scratch_home
from tests.support.outside import needs_programs

pytest_plugins = ["tests.support.selection", "tests.support.scheduling", "tests.support.time_limit"]

# pytest explains failed assertions only in test modules and in the modules that are registered here.
_ROOT = Path(__file__).parents[1]
# If every run listed the folders with data, a new file in one would repeat all chunks of the release check.
_FOLDERS = [one for one in _ROOT.glob("tests/*/") if one.name not in ("alerts", "formats", "released", "transcripts")]
_HELPERS = [path for one in _FOLDERS for path in one.rglob("[a-z]*.py" if one.name == "support" else "*support.py")]
pytest.register_assert_rewrite(
    *{".".join(path.relative_to(_ROOT).with_suffix("").parts) for path in _HELPERS} - set(sys.modules)
)

enter_scratch_home()
prepare_environment()  # before any test module imports Ray

for _name in ("KITTIWAKE_CONFIG", "KITTIWAKE_URL"):
    os.environ.pop(_name, None)

# Many container images set this variable. Each of the several hundred subprocesses would then compile all its imports,
# and start two to three times slower.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Every benchmark run would otherwise spend most of a second on measuring the machine's scheduling jitter.
environment.PIECES = 10


@pytest.fixture(scope="session")
def postgres_server():
    needs_programs("initdb")
    with PostgresServer() as server:
        yield server


@pytest.fixture
def store_url(postgres_server):
    """The URL of an empty PostgreSQL database."""
    return postgres_server.new_database()


@pytest.fixture(scope="session")
def s3():
    """An S3-compatible server with one bucket. Its credentials are in the environment."""
    needs_programs("weed")
    with s3_server() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        yield server


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--paho", metavar="FOLDER", help="a checkout of paho.mqtt.testing, for tests/suites")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the collected modules and tests from garbage collection, and then collect as rarely as a slice does."""
    gc.set_threshold(1_000_000)
    try:
        return (yield)
    finally:
        if hypothesis := sys.modules.get("hypothesis"):
            # Its first use looks for the owner of its random generator, and would not find a frozen one.
            hypothesis.find(hypothesis.strategies.none(), lambda _: True)
        gc.freeze()
        gc.set_threshold(20_000)


@pytest.fixture(autouse=True)
def _own_log_handler():
    """Remove the log handler that an actor has installed, whose pending summaries would appear in a later test."""
    yield
    stop_logging()


@pytest.fixture(scope="module", autouse=True)
def _small_heap():
    """Freeze what a module leaves alive, such as caches. Every later collection would otherwise scan it again."""
    yield
    gc.collect()
    gc.freeze()
