"""A URL stays out of error messages, and a value stays text in the services that Apprise reaches."""

import html
import json
from urllib.parse import quote, unquote

import pytest
from aiohttp import web

from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.sink import open_destination
from actors.services.sinks.urls import AllowedUrls
from cluster.config.sinks import AppriseSink, Sink, WebhookSink
from cluster.errors import ConfigError
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, notification

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")

QUOTING = [str, unquote, html.escape, str.upper, lambda text: quote(text, safe=""), lambda text: text[:18]]


@pytest.mark.parametrize("quoted", QUOTING)
@conversation
async def test_a_response_that_quotes_the_url_does_not_reveal_it(quoted):
    async with Receiver(lambda one: web.Response(status=404, text=f"Cannot POST {quoted(one.target)}")) as receiver:
        url = f"http://127.0.0.1:{receiver.port}/T0K/zq9xv8wk7jy6%2Bpp4?sig=k3y&b=1"
        async with open_destination("a", Sink("*", webhook=WebhookSink(url)), "") as to:
            with pytest.raises(DeliveryError, match="404: Cannot POST") as caught:
                await to.write([notification()])
    assert not [part for part in ("t0k", "zq9", "pp4", "k3y") if part in str(caught.value).lower()]


def test_a_url_that_is_not_allowed_is_not_quoted():
    with pytest.raises(ConfigError, match=r"^this path of http://a\.example is not"):
        AllowedUrls([]).check("http://a.example/s3cret")


@pytest.mark.full
@conversation
async def test_apprise_does_not_reveal_the_url():
    async with Receiver(lambda _: 403) as receiver:
        settings = AppriseSink(f"ntfy://127.0.0.1:{receiver.port}/s3crettopic?mode=private")
        async with open_destination("a", Sink("*", apprise=settings), "") as to:
            with pytest.raises(DeliveryError, match="403") as caught:
                await to.write([notification()])
    assert "s3cret" not in str(caught.value)


@pytest.mark.full
@pytest.mark.parametrize("text", ["@here {v}", None])
@conversation
async def test_a_value_forms_no_mention_or_link_in_mattermost(text):
    async with Receiver() as receiver:
        settings = AppriseSink(f"mmost://127.0.0.1:{receiver.port}/token", title="{v}", text=text)
        async with open_destination("a", Sink("*", apprise=settings), "") as to:
            await to.write([notification(v="@channel [x](y) <@1> *b*")])
    sent = json.loads(receiver.requests[0].body)["text"]
    assert sent.count("@\u200bchannel \\[x\\]\u200b(y) <\u200b@\u200b1\\> \\*b\\*") == 2
    assert ("@here" in sent) == bool(text)


@pytest.mark.full
@conversation
async def test_a_service_without_markup_gets_the_exact_value():
    async with Receiver() as receiver:
        settings = AppriseSink(f"json://127.0.0.1:{receiver.port}/", text="{v}")
        async with open_destination("a", Sink("*", apprise=settings), "") as to:
            await to.write([notification(v="a@b <[c]>")])
    assert json.loads(receiver.requests[0].body)["message"] == "a@b <[c]>"
