"""Polls the coordinator once on behalf of all open consoles, and keeps an hour of load samples."""

import asyncio
import contextlib
import time
from collections import deque
from typing import Final

from actors.broker.clients.admin_client import open_admin
from actors.broker.edge.control import uplink_report
from actors.services.links.health import link_flows, with_link_faults
from actors.services.web.console.overview import FAILING, LoadSample, cluster_screen, sample_of, size_screen
from actors.services.web.console.sharing import SharedAnswers
from actors.services.web.site import Site
from cluster.admin import Admin
from cluster.config.sinks import SESSION_PREFIX
from cluster.errors import KittiwakeError
from cluster.health.verdict import Flow, faults_in, is_delay, warnings_in
from cluster.messages.documents import ClientList, ClusterStatus, Document
from cluster.wire.sink_queues import sink_id_of

FRESH_S = 0.9
"""How long a coordinator response is cached. Each open console polls once a second."""
CLIENTS_S = 2.0
"""How long the verdict waits for the list of clients. It must appear even if a connection point hangs."""
HUNG_S = 3.0
"""After this long without the coordinator's response, the map no longer claims to be live."""
SAMPLE_S = 5.0
SAMPLES: Final = 720
DECISIONS: Final = 100


class ClusterWatch:
    """Builds the console screens that need the coordinator. Methods raise KittiwakeError if it does not respond."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.answers = SharedAnswers()
        self.client_changes = 0
        """Counts the console's disconnects and deletions, each of which makes the cached lists of clients obsolete."""
        self._samples: deque[LoadSample] = deque(maxlen=SAMPLES)

    def admin(self) -> Admin:
        return self._site.admin or open_admin(self._site.config)

    async def run(self) -> None:
        """Sample the load and layer sizes every SAMPLE_S until cancelled, even if no console is open."""
        while True:
            status = await self._check_delivery()
            if status is not None or self._samples:
                self._samples.append(sample_of(status, time.time(), self._samples))
            await asyncio.sleep(SAMPLE_S)

    async def _check_delivery(self) -> ClusterStatus | None:
        """Update what the map shows of the verdict. Return the status, or None if the coordinator does not respond."""
        delivery = self._site.delivery
        hanging = asyncio.get_running_loop().call_later(HUNG_S, setattr, delivery, "is_late", True)
        try:
            status = await self.status()
        except KittiwakeError:
            return None
        finally:
            hanging.cancel()
        delivery.is_late = any(map(is_delay, faults_in(status) + warnings_in(status)))
        return status

    async def status(self) -> ClusterStatus:
        return await self.answers.get("status", lambda: self.admin().status(), FRESH_S)

    async def links(self) -> list[Flow]:
        """Return the flows of the links, and of the uplink if the broker is a gateway."""

        def read() -> list[Flow]:
            flows = link_flows(status)
            with contextlib.suppress(KittiwakeError):  # there is none, or the verdict reports its silence
                flows += uplink_report(self._site.config.directory).flows("uplink")
            return flows

        status = await self.status()
        return await self.answers.get("links", lambda: asyncio.to_thread(read), FRESH_S)

    async def status_with_links(self) -> ClusterStatus:
        return with_link_faults(await self.status(), [one for one in await self.links() if one.kind == "link"])

    async def sinks(self) -> list[Document]:
        """Return each sink's row of the status, with its `name` and, if that is known, how much is `queued`."""
        rows = (await self.status()).get("sinks", {})
        queued: dict[str, int] = {}
        with contextlib.suppress(KittiwakeError):
            # Each request makes the connection points scan their sessions, so ask for all sinks of a user at once.
            ids = {row["client_id"] for row in rows.values() if "client_id" in row}
            for prefix in {f"{one.partition('/')[0]}/{SESSION_PREFIX}" for one in ids}:
                for client in (await self._clients(prefix, "waiting"))["clients"]:
                    sink_id = sink_id_of(client["client_id"])
                    queued[sink_id] = queued.get(sink_id, 0) + client["waiting"]
        return [row | {"name": name, "queued": queued.get(row.get("client_id", ""))} for name, row in rows.items()]

    async def cluster(self) -> Document:
        return cluster_screen(await self.status_with_links(), await self.longest_queues(), self._samples, time.time())

    async def longest_queues(self) -> ClientList | None:
        """Return the clients for which the most notifications wait, or None if a connection point does not answer."""
        try:
            async with asyncio.timeout(CLIENTS_S):
                return await self._clients("", "waiting")
        except KittiwakeError, TimeoutError:
            return None

    async def size(self) -> Document:
        admin, status, explained = self.admin(), await self.status(), None
        operations = await self.answers.get("operations", admin.transitions, FRESH_S)
        try:
            explained = await self.answers.get("decisions", lambda: admin.autoscaler(count=DECISIONS), FRESH_S)
        except KittiwakeError as error:
            if "has no autoscaler" not in str(error):
                raise
        screen = size_screen([*self._samples, sample_of(status, time.time(), self._samples)], explained, operations)
        return screen | {"follows_load": status.get("follows_load", False)}

    async def clients(self, prefix: str, order: str, search: str, connected: bool | None) -> Document:
        busiest = await self.answers.get("busiest", lambda: self.admin().busiest(10), FRESH_S)
        sinks = (await self.status()).get("sinks", {}).values()
        failing = [row.get("client_id") for row in sinks if row["state"] in FAILING]
        listed = await self._clients(prefix, order, search, connected)
        return {**listed, "busiest": busiest["subscriptions"], "failing_sinks": failing}

    async def payloads(self) -> Document:
        return dict(await self.answers.get("payloads", self.admin().payloads, 2 * FRESH_S))

    async def _clients(self, prefix: str, order: str, search: str = "", connected: bool | None = None) -> ClientList:
        # A connection point needs about 2 ms per 1,000 sessions to answer, so cache longer if there are many.
        status = await self.status()
        thousands = max(status["sessions"], status["durable_sessions"]) / 1000
        keep_s = FRESH_S * min(max(thousands, 2), 20)
        key = self.client_changes, prefix, order, search, connected
        return await self.answers.get(
            key, lambda: self.admin().clients(prefix, order, search=search, connected=connected), keep_s
        )
