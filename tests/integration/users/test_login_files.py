"""The expiry of each file on which logins depend is announced, and a lockout is a fault with its cause."""

import asyncio
import time

import pytest

from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.runtime import file_watch
from actors.broker.runtime.login_files import LoginFiles
from actors.services.ngsi.server import serving
from cluster.config import Config, TlsFiles, config_from
from cluster.config.paths import file_keys
from cluster.messages import Users
from cluster.users.directory import Hook
from cluster.users.document import UsersDocument, encode
from cluster.users.tokens import Tokens
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority
from tests.support.users.tokens import ISSUER, keys, public
from tests.support.waiting import deadline

HOUR_S = 3600
HOOK = "https://127.0.0.1:1/"


@pytest.fixture
def after(monkeypatch):
    """Return a function that sets the clock. A test certificate is valid from hour -48 to hour 24."""
    start_s = time.time()
    return lambda hours: monkeypatch.setattr(time, "time", lambda: start_s + hours * HOUR_S)


def watch(settings=None, runs_ngsi=True, **sections):
    config, users = config_from(settings or {}, guarded=False), Users(1, encode(UsersDocument(**sections)))
    return LoginFiles(lambda: config, lambda: users, lambda: runs_ngsi)


def findings(files):
    files.refresh()
    return [one.name for one in files.warnings()], [one.name for one in files.faults()]


def tls_of(files):
    return {"tls": {"certificate": str(files[0]), "key": str(files[1])}}


@pytest.mark.parametrize("setting", ["hook.ca", "web.ca", "web.tls", "ngsi.tls"])
def test_an_expiry_is_announced_once_and_then_a_fault(tmp_path, after, caplog, setting):
    authority = Authority(tmp_path)
    tls = tls_of(authority.certificate("localhost"))
    files = {
        "hook.ca": watch(hook=Hook(HOOK, authority.file.read_text())),
        "web.ca": watch({"web": {"ca": str(authority.file)}, "client_port": tls}),
        "web.tls": watch({"web": {"enabled": True} | tls}),
        "ngsi.tls": watch({"ngsi": tls}),
    }[setting]
    assert findings(files) == ([], [])
    after(12)
    assert findings(files) == findings(files)
    assert (setting in findings(files)[0], findings(files)[1]) == (True, [])
    assert caplog.text.count(f"{setting}: the certificate") == 1
    assert files.gauges()["login_files_expire_seconds"] == pytest.approx(12 * HOUR_S * 1e6, rel=0.1)
    for hours, cause in ((25, "has expired on"), (-49, "is not valid before")):
        after(hours)
        assert findings(files) == ([], [setting])
        assert cause in files.faults()[0].text


def test_the_files_of_servers_that_do_not_run_are_only_warnings(tmp_path, after):
    authority = Authority(tmp_path)
    tls = tls_of(authority.certificate("localhost"))
    settings = {"web": {"enabled": False, "ca": str(authority.file)} | tls, "ngsi": tls, "client_port": tls}
    sinks = {"sinks": {"alarms": {"filter": "exists no2", "webhook": {"url": HOOK}}}}
    after(25)
    assert findings(watch(settings, runs_ngsi=False)) == (["ngsi.tls", "web.ca"], [])
    assert findings(watch(settings | sinks, runs_ngsi=False)) == (["ngsi.tls"], ["web.ca"])


def test_a_client_port_is_announced_here_and_reports_its_own_lockout(tmp_path, after):
    authority = Authority(tmp_path)
    server = authority.certificate("localhost")
    port = CertificateFiles(TlsFiles(*map(str, server), str(authority.file)))
    after(12)
    assert findings(watch({"client_port": tls_of(server)})) == (["client_port.tls"], [])
    assert port.lockouts() == []
    after(-49)
    assert port.lockouts() == [
        "client_port.tls: the certificate is not valid yet",
        "client_port.tls.client_ca: the authority 'ca' is not valid yet",
    ]


def test_an_expired_authority_beside_a_valid_one_is_only_a_warning(tmp_path):
    authority = Authority(tmp_path)
    expired = authority.certificate("old", expired=True)[0].read_text()
    files = watch(hook=Hook(HOOK, expired + authority.file.read_text()))
    assert findings(files) == (["hook.ca"], [])
    assert files.gauges()["login_files_expire_seconds"] > 0
    renewed = authority.certificate("old")[0].read_text()
    assert findings(watch(hook=Hook(HOOK, renewed + expired))) == ([], [])
    assert findings(watch(hook=Hook("http://127.0.0.1:1/", expired))) == ([], [])


@pytest.mark.parametrize("text", ["", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"])
def test_a_hook_without_a_usable_authority_is_a_fault(text):
    assert findings(watch(hook=Hook(HOOK, text))) == ([], ["hook.ca"])


def test_a_bad_renewal_is_no_fault_while_the_server_keeps_its_certificate(tmp_path):
    authority = Authority(tmp_path)
    settings = {"ngsi": tls_of(authority.certificate("localhost"))}
    findings(running := watch(settings))
    authority.certificate("localhost", expired=True)
    assert findings(running) == ([], [])
    assert findings(started := watch(settings)) == ([], ["ngsi.tls"])
    authority.certificate("localhost")
    assert findings(started) == ([], [])


def test_each_setting_with_certificates_is_watched_or_admits_no_client():
    found = {".".join(keys) for keys in file_keys(Config) if keys[-1] in ("certificate", "ca", "client_ca")}
    ports = {f"{port}.tls.{key}" for port in ("client_port", "mqtt.listeners") for key in ("certificate", "client_ca")}
    refused = {"web.tls.client_ca", "ngsi.tls.client_ca"}
    outgoing = {"lanes.tls.ca", "lanes.tls.certificate", "ngsi.ca"}
    assert found - ports - refused - outgoing == {"web.tls.certificate", "ngsi.tls.certificate", "web.ca"}


@conversation
async def test_token_keys_without_a_good_copy_are_unhealthy_until_they_are_repaired(tmp_path, monkeypatch):
    async def health_with(text, count):
        await edge.admin.users(encode(UsersDocument(tokens=Tokens(ISSUER, "kittiwake", text))))
        async with deadline():
            while len(found := (await edge.admin.status())["health"]) != count:
                await asyncio.sleep(0.02)
        return [one["text"] for one in found]

    monkeypatch.setattr(file_watch, "POLL_S", 0.01)
    async with edge_broker(tmp_path) as edge:
        assert await health_with("", 1) == ["tokens.keys has no usable content, so nobody can log in with a token"]
        await health_with(keys(public("ES", "ES256")), 0)


@conversation
async def test_an_expired_certificate_of_ngsi_is_unhealthy_only_while_the_server_runs(tmp_path, monkeypatch):
    async def is_reported_in(key):
        async with deadline():
            while "ngsi.tls" not in str((status := await edge.admin.status())[key]):
                await asyncio.sleep(0.02)
        assert bool(status["health"]) == (key == "health")

    monkeypatch.setattr(file_watch, "POLL_S", 0.01)
    ngsi = {"port": 0} | tls_of(Authority(tmp_path).certificate("localhost", expired=True))
    async with edge_broker(tmp_path, ngsi=ngsi) as edge:
        await is_reported_in("warnings")
        async with serving(edge.config):
            await is_reported_in("health")
        await is_reported_in("warnings")
