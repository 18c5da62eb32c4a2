"""The live map's WebSockets (`GET /live`): receives the browsers' queries, and sends them station updates."""

import asyncio
import contextlib
import socket
import time

from aiohttp import WSCloseCode, WSMsgType, web

from actors.services.web.about import About
from actors.services.web.feed import Feed
from actors.services.web.guard import visitor_address
from actors.services.web.history import History
from actors.services.web.portal.viewers import Portal, Viewer
from actors.services.web.site import Site
from actors.services.web.users import Visitor
from cluster.errors import RefusedError

MESSAGE_BYTES = 4096
SEND_BUFFER_BYTES = 32 << 10
"""Send buffer size per socket. The kernel's default would queue minutes of stale frames for a stalled browser."""
GATHER_S = 0.02
"""Delay between the first reading of a burst and the frame that reports the burst."""
REST_S = 0.23
"""Pause after updating the viewers, which limits them to four frames per second."""
STATUS_S = 3
"""Interval between status frames, which browsers use as a heartbeat (`SILENCE_MS` in page/city/live.js)."""
PING_S = 30.0
CLOSE_S = 2.0
CLOSE_REASON_BYTES = 123
"""Maximum length of a close reason in RFC 6455."""


class VisitorSockets:
    """Serves the live map's WebSocket clients while `run` is running."""

    def __init__(self, site: Site, visitor: Visitor, portal: Portal, history: History, about: About) -> None:
        self._about, self._quantities = about, history.quantities
        self._site = site
        self._user = visitor.user
        self._portal = portal
        self._changed = asyncio.Event()
        self.feed = Feed(site, visitor, portal, history, self._changed.set)
        self._due: dict[Viewer, asyncio.Event] = {}

    async def run(self) -> None:
        """Refresh the map queries' results and wake the viewers that have a pending frame, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.feed.run())
            while True:
                self._changed.clear()
                self._portal.set_status(self._status())
                self.feed.follow_pictures()
                due = self._portal.refresh(_now_ms(), time.time())
                for viewer in due:
                    self._due[viewer].set()
                await asyncio.sleep(REST_S if due else 0)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(1):
                        await self._changed.wait()
                    await asyncio.sleep(GATHER_S)

    def _status(self) -> dict[str, object]:
        return {
            "cluster": self.feed.state,
            "late": self._site.delivery.is_late,
            "now": int(time.time()) // STATUS_S * STATUS_S,
            "run": self._site.run_id,
            "demo": self._site.demo,
            "quantities": self._about.offered(self._quantities),
            "measured": self._portal.measured,
        }

    async def serve(self, request: web.Request) -> web.WebSocketResponse:
        """Handle `GET /live`. A refused viewer gets the reason in the close frame."""
        # Disable compression, because aiohttp would compress the same frame again for each socket.
        websocket = web.WebSocketResponse(
            compress=False, autoping=False, max_msg_size=MESSAGE_BYTES, heartbeat=PING_S, writer_limit=SEND_BUFFER_BYTES
        )
        await websocket.prepare(request)
        transport = request.transport
        if transport is None:
            return websocket
        try:
            transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            address = visitor_address(request, self._site.config.web)
            await self._converse(websocket, self._portal.join(address, self._user))
        except RefusedError as error:
            reason = str(error).encode()[:CLOSE_REASON_BYTES].decode(errors="ignore").encode()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await websocket.close(code=WSCloseCode.POLICY_VIOLATION, message=reason)
        finally:
            # A graceful close would wait forever for a stalled browser to read the buffered data.
            asyncio.get_running_loop().call_later(CLOSE_S, transport.abort)
        return websocket

    async def _converse(self, websocket: web.WebSocketResponse, viewer: Viewer) -> None:
        due = self._due[viewer] = asyncio.Event()
        writer = asyncio.create_task(self._write(websocket, viewer, due))
        try:
            async for message in websocket:
                if message.type in (WSMsgType.TEXT, WSMsgType.BINARY):
                    self._portal.ask(viewer, message.data, _now_ms())
                    self.feed.follow_pictures()
                    due.set()
                elif message.type == WSMsgType.PING:
                    await websocket.pong(message.data)
                await asyncio.sleep(0)  # with `autoping`, aiohttp would answer a flood of pings without a pause
        finally:
            writer.cancel()
            del self._due[viewer]
            self._portal.leave(viewer)

    async def _write(self, websocket: web.WebSocketResponse, viewer: Viewer, due: asyncio.Event) -> None:
        with contextlib.suppress(ConnectionError):
            while True:
                for frame in self._portal.frames_for(viewer):
                    await websocket.send_frame(frame, WSMsgType.TEXT)
                await due.wait()
                due.clear()


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
