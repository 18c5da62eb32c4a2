"""Makes the requests of the console's Alarms screen."""

import asyncio
import contextlib

from actors.services.web.console.key import new_key
from tests.support.waiting import deadline


async def console_as(fleet, user=None):
    """Return a function that makes the console's requests as a user, or with the key."""
    http, headers = await fleet.visitor(), {}

    async def ask(request, status=200, **body):
        answer = await http.post(f"/cluster/{request}", json=body, headers=headers)
        assert answer.status == status, await answer.text()
        return await answer.json()

    token = (await ask("login", user=user, password=user[::-1]))["token"] if user else new_key(fleet.broker.config)
    headers["Authorization"] = f"Bearer {token}"
    return ask


async def until(ask, request, holds, **body):
    async with deadline():
        while not holds(answer := await ask(request, **body)):
            await asyncio.sleep(0.02)
    return answer


async def alarms_become(ask, expected):
    """Wait until the alarms are `expected`, a map from "condition key" to who has acknowledged, and return them."""
    seen = None
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while seen != expected:
                await asyncio.sleep(0.01)
                found = {f"{one['condition']} {one['key']}".strip(): one for one in (await ask("alarms"))["alarms"]}
                seen = {name: one["acknowledged"] and one["acknowledged"]["by"] for name, one in found.items()}
    assert seen == expected
    return found
