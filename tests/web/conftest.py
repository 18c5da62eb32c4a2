"""Runs this folder's `async def` tests on one shared event loop, and provides a shared browser."""

import asyncio
import inspect

import pytest

from tests.support.web.browser import CHROMIUM, chromium

TEST_S = 300


@pytest.fixture(scope="package", autouse=True)
def runner():
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield runner


@pytest.fixture(scope="package")
def browser(runner):
    if CHROMIUM is None:
        pytest.skip("needs Chromium")
    manager = chromium()
    yield runner.run(manager.__aenter__())
    runner.run(manager.__aexit__(None, None, None))


def pytest_pyfunc_call(pyfuncitem):
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    pyfuncitem.funcargs["runner"].run(asyncio.wait_for(pyfuncitem.obj(**arguments), TEST_S))
    return True
