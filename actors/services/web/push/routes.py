"""The requests with which a browser registers for alarms, and the files that make the map installable.

    GET /push         {"key": the server's public key}
    PUT /push         {"address": PushAddress, "choice": Choice, "user": NAME | null, "test": false}
    PATCH /push       {"address": PushAddress, "former": PushAddress}, after the browser has replaced its subscription
    DELETE /push      {"address": PushAddress}

A phone is stored only after its push service has accepted a first message, so invented endpoints take no space. The
secret `auth` proves that a later request comes from the same browser, also after its session has expired.
"""

import asyncio
import hmac
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator

import msgspec
from aiohttp import web

from actors.services.sinks.consumer import DeliveryError, DestinationGoneError
from actors.services.web.guard import visitor_address
from actors.services.web.push.outbox import PushOutbox
from actors.services.web.push.protocol import PushAddress
from actors.services.web.push.records import Choice, Owner, Phone
from actors.services.web.push.runner import PushRunner
from actors.services.web.site import Site
from actors.services.web.visitors import VISITORS, json_response, refusal
from cluster.config.web import WebPush
from cluster.errors import KittiwakeError, RefusedError
from cluster.quota import Quota

PUSH = web.AppKey("push", PushRunner)
PER_MINUTE = 20_000
"""Maximum registrations, changes and tests in a minute. One address may make `web.viewers_per_address` of them."""
TESTS_MAX = 256
"""Maximum test messages in flight."""

log = logging.getLogger("kittiwake.web")


class _Registration(msgspec.Struct, forbid_unknown_fields=True):
    address: PushAddress
    choice: Choice = Choice()
    user: str | None = None
    """The user whom the page shows. If the session has ended, the phone must not silently become anonymous."""
    test: bool = False
    former: PushAddress | None = None


def install(app: web.Application, site: Site, settings: WebPush) -> None:
    visitors = app[VISITORS]
    runner = app[PUSH] = PushRunner(site, settings, visitors.about, visitors.users, visitors.running_view)
    routes = _Routes(site, runner)

    async def running(_: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(runner.run())
        yield
        task.cancel()
        await asyncio.wait([task])

    app.cleanup_ctx.append(running)
    app.router.add_get("/manifest.json", routes.manifest)
    app.router.add_get("/push-worker.js", routes.worker)
    app.router.add_get("/push", routes.key)
    app.router.add_put("/push", routes.change)
    app.router.add_patch("/push", routes.change)
    app.router.add_delete("/push", routes.change)


class _Routes:
    def __init__(self, site: Site, runner: PushRunner) -> None:
        self._files, self._settings = site.files, site.config.web
        self._runner = runner
        self._tests, self._minute, self._logged_minute = Quota(TESTS_MAX), 0.0, 0.0
        self._requests, self._addresses = Quota(PER_MINUTE), Counter[str]()  # both start again every minute

    async def manifest(self, _: web.Request) -> web.Response:
        icon = {"src": f"{self._files.digest}/icon.svg", "sizes": "any", "type": "image/svg+xml"}
        name = self._settings.title or "Kittiwake"
        return json_response({"name": name, "start_url": ".", "display": "standalone", "icons": [icon]})

    async def worker(self, request: web.Request) -> web.Response:
        return self._files.page(request, "push-worker.js")  # its URL must stay the same after an upgrade

    async def key(self, _: web.Request) -> web.Response:
        return json_response({"key": self._outbox().sender.public_key})

    async def change(self, request: web.Request) -> web.Response:
        try:
            body = msgspec.json.decode(await request.read(), type=_Registration)
            outbox = self._outbox()
            known = _proven_phone(outbox, body.address)
            if request.method == "DELETE":
                outbox.delete(body.address.endpoint)
                await outbox.records.save()
            elif request.method == "PATCH":
                await self._move(request, outbox, body)
            else:
                await self._register(request, outbox, body, known)
        except (msgspec.DecodeError, ValueError) as error:
            raise refusal(web.HTTPBadRequest, str(error), "malformed") from error
        except DestinationGoneError as error:
            raise refusal(web.HTTPGone, str(error), "gone") from error
        except KittiwakeError as error:
            if self._logged_minute != self._minute:  # visitors must not flood the log
                self._logged_minute = self._minute
                log.warning("a phone cannot register for alarms: %.300r", str(error))
            if isinstance(error, DeliveryError):
                reason = "the push service is not allowed, or has failed"
                raise refusal(web.HTTPBadGateway, reason, "service") from error
            if isinstance(error, RefusedError) and error.code == "limit":
                raise refusal(web.HTTPTooManyRequests, str(error), "limit") from error
            raise refusal(web.HTTPServiceUnavailable, "the cluster cannot store this now", "unavailable") from error
        return json_response({})

    async def _register(
        self, request: web.Request, outbox: PushOutbox, body: _Registration, known: Phone | None
    ) -> None:
        session, per_address = await request.app[VISITORS].admit(request), self._settings.viewers_per_address
        owner = Owner()
        if session is not None:
            assert isinstance(session.login.proof, bytes), "the map has no login by certificate"
            owner = Owner(session.user, session.login.permission.identity, session.login.guest, session.login.proof)
        if owner.user != (body.user or ""):
            raise refusal(web.HTTPForbidden, "the login has changed; log in again", "login")
        network = outbox.records.digest(visitor_address(request, self._settings))
        phone = Phone(body.address, owner, body.choice, network)
        self._count_request(owner.user, network)
        if known is None:
            outbox.check_space(phone, per_address)
        if is_tested := body.test or known is None or known.address != phone.address:
            await self._test(outbox, phone, phone.address)
        outbox.put(phone, per_address, is_tested=is_tested)
        try:
            await outbox.records.save()
        except KittiwakeError:
            if known is None:  # the page will show that alarms are off
                outbox.delete(phone.address.endpoint)
            raise

    async def _move(self, request: web.Request, outbox: PushOutbox, body: _Registration) -> None:
        if body.former is None:
            raise ValueError("PATCH needs the phone's `former` address")
        if (phone := _proven_phone(outbox, body.former)) is None or outbox.audience.is_revoked(phone.owner):
            raise DestinationGoneError("the phone is no longer registered")
        self._count_request(phone.owner.user, outbox.records.digest(visitor_address(request, self._settings)))
        await self._test(outbox, phone, body.address)
        outbox.move(body.former.endpoint, body.address)
        await outbox.records.save()

    def _count_request(self, user: str, network: str) -> None:
        if self._minute != (minute := time.time() // 60):
            self._minute, self._requests, self._addresses = minute, Quota(PER_MINUTE), Counter()
        if self._addresses[network] >= self._settings.viewers_per_address or not self._requests.take(user):
            raise RefusedError("too many requests; try again in a minute", code="limit")
        self._addresses[network] += 1

    async def _test(self, outbox: PushOutbox, phone: Phone, address: PushAddress) -> None:
        if not self._tests.take(phone.owner.user):
            raise RefusedError("too many requests; try again in a minute", code="limit")
        try:
            await outbox.sender.post(address, await outbox.audience.message(phone, []))
        finally:
            self._tests.release(phone.owner.user)

    def _outbox(self) -> PushOutbox:
        if self._runner.outbox is None:
            reason = "the cluster is unavailable, or another web server sends the alarms"
            raise refusal(web.HTTPServiceUnavailable, reason, "unavailable")
        return self._runner.outbox


def _proven_phone(outbox: PushOutbox, address: PushAddress) -> Phone | None:
    """Return the phone at an endpoint, if any. The request is refused unless it has that phone's secret."""
    known = outbox.find(address.endpoint)
    if known is not None and not hmac.compare_digest(known.address.auth, address.auth):
        raise refusal(web.HTTPForbidden, "this endpoint is registered with other keys", "gone")
    return known
