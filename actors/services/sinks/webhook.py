"""The webhook destination: one POST per notification, signed as in the Standard Webhooks specification."""

import base64
import hmac
import html
import re
import time
from collections.abc import Sequence
from datetime import UTC, tzinfo

import msgspec
from multidict import CIMultiDict

from actors.broker.storage.secret_files import read_setting
from actors.services.sinks.consumer import Destination
from actors.services.sinks.files import url_of
from actors.services.sinks.messages import message_id, message_text, values_of
from actors.services.sinks.sender import WebhookSender
from actors.services.sinks.urls import http_url
from cluster.client import Notification
from cluster.config.sinks import WebhookSink
from cluster.errors import ConfigError
from cluster.wire.content import payload_fields

SECRET_PREFIX = "whsec_"
SECRET_BYTES_MIN = 24

_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")


class WebhookDestination(Destination):
    """Posts notifications to a webhook. The constructor raises ConfigError."""

    def __init__(self, sink: str, settings: WebhookSink, zone: tzinfo = UTC) -> None:
        self._zone = zone
        self.give_up_s = settings.give_up_s
        self._sink = sink
        self._settings = settings
        self._url = http_url(url_of(settings))
        self._keys = [] if settings.secret_file is None else _signing_keys(settings.secret_file)
        self._headers = _headers(settings)
        if self._url.user is not None and "authorization" in map(str.lower, self._headers):
            raise ConfigError("the URL has a user name, so the headers cannot have Authorization too")
        proxy = settings.proxy if settings.proxy_file is None else read_setting(settings.proxy_file)
        if proxy is not None and not proxy.lower().startswith("http://"):
            raise ConfigError("the proxy's URL is not of the form http://[USER:PASSWORD@]HOST:PORT")
        try:
            self._sender = WebhookSender(
                settings.timeout_s,
                ca=settings.ca_file,
                proxy=None if proxy is None else http_url(proxy),
                accepted_statuses=settings.accepted_statuses,
                refused_statuses=settings.refused_statuses,
            )
        except OSError as error:
            raise ConfigError(f"{settings.ca_file}: {error.strerror}") from error

    def order_key(self, notification: Notification) -> object:
        return None if self._settings.per is None else values_of(notification).get(self._settings.per)

    async def write(self, batch: Sequence[Notification]) -> int:
        (notification,) = batch
        identity, now = message_id(self._sink, notification), str(int(time.time()))
        body = self._body(identity, notification)
        headers = self._headers | {"webhook-id": identity, "webhook-timestamp": now}
        if self._keys:
            digests = (hmac.digest(key, f"{identity}.{now}.".encode() + body, "sha256") for key in self._keys)
            headers["webhook-signature"] = " ".join(f"v1,{base64.b64encode(one).decode()}" for one in digests)
        await self._sender.post(self._url, body, headers)
        return 1

    def _body(self, identity: str, notification: Notification) -> bytes:
        settings = self._settings
        if settings.format != "json":
            return _chat_message(settings.format, self._text(notification))
        document = {
            "id": identity,
            "sink": self._sink,
            "publisher": notification.publisher,
            "sequence": notification.sequence,
            "time": self.time_of(notification),
            "attributes": values_of(notification),
        }
        if settings.payload:
            document |= payload_fields(notification.content)
        if settings.text is not None:
            document["text"] = self._text(notification)
        return msgspec.json.encode(document)

    def _text(self, notification: Notification) -> str:
        return message_text(self._settings.text, self._sink, notification, str, self._zone, self.time_of, self.about)

    async def close(self) -> None:
        await self._sender.close()


def _chat_message(format: str, text: str) -> bytes:
    """Encode a message so that the service interprets no markup or mention in it."""
    if format == "ntfy":
        return text.encode()
    if format == "slack":
        return msgspec.json.encode({"text": html.escape(text, quote=False), "mrkdwn": False, "unfurl_links": False})
    # Unlike a TextBlock, a TextRun does not render Markdown.
    block = {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text}]}
    card = {"type": "AdaptiveCard", "version": "1.2", "body": [block]}
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return msgspec.json.encode({"type": "message", "attachments": [attachment]})


def _signing_keys(path: str) -> list[bytes]:
    try:
        keys = [base64.b64decode(one.removeprefix(SECRET_PREFIX), validate=True) for one in read_setting(path).split()]
    except ValueError:
        keys = [b""]
    if min(map(len, keys)) < SECRET_BYTES_MIN:
        raise ConfigError(
            f"{path}: a secret is at least {SECRET_BYTES_MIN} bytes in base64; `openssl rand -base64 32` makes one"
        )
    return keys


def _headers(settings: WebhookSink) -> dict[str, str]:
    entries = [(name, value, "headers") for name, value in settings.headers.items()]
    if settings.headers_file is not None:
        lines = (line.partition(":") for line in read_setting(settings.headers_file).splitlines() if line.strip())
        entries += [(name if colon else "", value.strip(), settings.headers_file) for name, colon, value in lines]
    content_type = "text/plain; charset=utf-8" if settings.format == "ntfy" else "application/json"
    headers = CIMultiDict({"Content-Type": content_type})
    for name, value, source in entries:
        if not _HEADER_NAME.fullmatch(name) or not value.isprintable():
            raise ConfigError(f"{source}: each header must have the form `Name: value`, on one line")
        headers[name] = value
    return dict(headers)
