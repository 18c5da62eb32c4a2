"""Publishes the reading N with the SDK of an earlier release, and prints what the broker has kept of the earlier ones.

    python -P release_client.py URL N

It runs on that release's Python, so it uses no newer syntax, and nothing of this checkout.
"""

import asyncio
import json
import sys

from kittiwake import connect


async def up_to(n, subscription):
    found = []
    while not found or found[-1].attributes["n"] != n:
        found.append(await anext(subscription))
    return found


async def main(url, n):
    async with connect(url) as client:
        if n == 1:
            await client.define("changes", "exists n then when n > 0 per n")
            await client.publish({"last": 0}, key="last", valid_for=3600)
            for name in ("first", "second"):
                async with connect(url, client_id=name, durable=True) as durable:
                    await durable.subscribe("exists n")
        retained = await anext(await client.subscribe("exists last", initial="valid"))
        results = await client.subscribe('condition == "changes"')
        await client.publish({"last": n}, key="last", valid_for=3600)
        await client.publish({"n": n}, ack="stored")
        number, queue = (await up_to(n, results))[-1].number, []
        if n > 1:  # the second session stays away until the last step
            async with connect(url, client_id="first" if n < 4 else "second", durable=True, manual_ack=True) as durable:
                queue = await up_to(n, await durable.subscribe("exists n"))
                for one in queue:
                    await one.ack()
        past = await up_to(n, await client.subscribe("exists n", since="1h", partial=True))
    return {
        "number": number,
        "retained": retained.attributes["last"],
        "queue": [one.attributes["n"] for one in queue],
        "past": [one.attributes["n"] for one in past],
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(sys.argv[1], int(sys.argv[2])))))
