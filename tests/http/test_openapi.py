"""Sends schemathesis's generated requests to the HTTP API, and checks the responses against the OpenAPI document."""

import asyncio
import subprocess
import sys

import pytest

from tests.support.conversation import conversation
from tests.support.selection import slow, soak
from tests.support.web.http_api import api_of, set_users


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phases", "examples"), [("examples,fuzzing", 5), slow("examples,coverage,fuzzing", 50), soak("fuzzing", 300)]
)
@conversation
async def test_schemathesis_finds_no_fault(tmp_path, phases, examples):
    set_users(tmp_path, {"boss": {"publish": "all", "receive": "all", "past": "1d"}})
    async with api_of(tmp_path, output={"path": "output", "all": True}) as api:
        command = [
            *(sys.executable, "-m", "schemathesis.cli", "run", f"{api.url}/v1/openapi.json", "--auth=boss:boss-secret"),
            *(f"--phases={phases}", f"--max-examples={examples}", "--seed=1", "--no-color"),
            "--exclude-path=/v1/events",  # its response does not end
            # A schema cannot say which strings are filters or durations, so the API rightly refuses some "valid" ones.
            "--exclude-checks=positive_data_acceptance",
        ]
        done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "6 selected" in done.stdout
