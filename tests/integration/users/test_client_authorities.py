"""Mistakes in `client_ca` and `client_crl` either work or are reported, and no valid certificate counts as revoked."""

import asyncio
import contextlib
import datetime
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from actors.broker.listener import handshakes
from cluster import connect
from cluster.errors import ConnectionLostError, KittiwakeError
from cluster.health.verdict import certificate_faults
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.shells import LOOPBACK
from tests.support.conversation import conversation
from tests.support.users.certificates import DAY, Authority
from tests.support.waiting import deadline

HOLD = x509.ReasonFlags.certificate_hold


@pytest.fixture(autouse=True)
def prompt_reloads(monkeypatch):
    monkeypatch.setattr(handshakes, "REFRESH_S", 0.01)


def authority(tmp_path, folder, name="devices", **options):
    """Return an authority in a folder of its own, so that several can have one name."""
    (tmp_path / folder).mkdir()
    return Authority(tmp_path / folder, name, **options)


def list_of(issuer, *revoked, age=DAY / 2, reason=None, scope=None):
    """Return a revocation list with the serial numbers of these files, which is valid for a day from its start."""
    start = datetime.datetime.now(datetime.UTC) - age
    builder = x509.CertificateRevocationListBuilder(issuer._subject, start, start + DAY)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer._key.public_key()), False)
    for path in revoked:
        entry = x509.RevokedCertificateBuilder(x509.load_pem_x509_certificate(path.read_bytes()).serial_number, start)
        entry = entry.add_extension(x509.CRLReason(reason), False) if reason else entry
        builder = builder.add_revoked_certificate(entry.build())
    if scope:
        point = x509.IssuingDistributionPoint(
            [x509.UniformResourceIdentifier(scope)], None, False, False, None, False, False
        )
        builder = builder.add_extension(point, True)
    return builder.sign(issuer._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


class Port:
    def __init__(self, edge, server, lists):
        self.edge, self.server, self.lists = edge, server, lists

    def connect(self, device):
        return connect(self.edge.url, ca=str(self.server.file), certificate=device)

    async def admits(self, device):
        with contextlib.suppress(KittiwakeError, ssl.SSLError):
            async with self.connect(device):
                return True
        return False

    async def faults(self, count):
        async with deadline():
            while len(found := list(certificate_faults(await self.edge.admin.status()))) != count:
                await asyncio.sleep(0.02)
        return [one.text for one in found]


@contextlib.asynccontextmanager
async def port_with(tmp_path, authorities, *lists):
    server, trusted, revocations = Authority(tmp_path, "own"), tmp_path / "trusted.pem", tmp_path / "lists.pem"
    trusted.write_text("".join(one.file.read_text() for one in authorities))
    revocations.write_text("".join(lists))
    certificate, key = map(str, server.certificate(LOOPBACK))
    tls = {"certificate": certificate, "key": key, "client_ca": str(trusted)}
    async with edge_broker(
        tmp_path, client_port={"tls": tls | {"client_crl": str(revocations) if lists else None}}
    ) as edge:
        yield Port(edge, server, revocations)


@pytest.mark.parametrize("has_list", [False, True])
@conversation
async def test_an_issuing_authority_needs_no_root_and_admits_none_of_its_siblings(tmp_path, has_list):
    root = authority(tmp_path, "root", "root")
    vans, laptops = (authority(tmp_path, name, name, parent=root) for name in ("vans", "laptops"))
    laptop = laptops.certificate("van-1")
    laptop[0].write_text(laptop[0].read_text() + laptops.file.read_text() + root.file.read_text())
    async with port_with(tmp_path, [vans], *[list_of(vans)] * has_list) as port:
        assert (await port.admits(vans.certificate("van-1")), await port.admits(laptop)) == (True, False)


@conversation
async def test_the_sdk_does_not_retry_a_certificate_that_is_refused_at_its_first_login(tmp_path):
    async with port_with(tmp_path, [authority(tmp_path, "vans")]) as port:
        with pytest.raises(ConnectionLostError, match="unknown ca") as raised:
            async with port.connect(authority(tmp_path, "laptops", "laptops").certificate("van-1")):
                pass
        assert raised.value.code == "tls"


@pytest.mark.parametrize("revoked", ["issuing", "middle"])
@conversation
async def test_a_revoked_authority_admits_nobody_although_it_is_in_client_ca(tmp_path, revoked):
    root = authority(tmp_path, "root", "root")
    middle = authority(tmp_path, "middle", "middle", parent=root)
    issuing = authority(tmp_path, "issuing", parent=middle)
    revocation = list_of(root, middle.file) if revoked == "middle" else list_of(middle, issuing.file)
    async with port_with(tmp_path, [root, middle, issuing], revocation, list_of(issuing)) as port:
        assert not await port.admits(issuing.certificate("van-1"))


@pytest.mark.parametrize("mistake", ["other authority", "former key", "missing", "expired", "scope", "key usage"])
@conversation
async def test_a_list_that_refuses_a_valid_certificate_is_a_fault_until_the_files_change(tmp_path, mistake):
    new, former = authority(tmp_path, "new", signs_lists=mistake != "key usage"), authority(tmp_path, "former")
    trusted, lists = {
        "other authority": ([new], [list_of(authority(tmp_path, "other", "other"))]),
        "former key": ([new], [list_of(former)]),
        "missing": ([former, new], [list_of(former)]),
        "expired": ([former, new], [list_of(former), list_of(new, age=2 * DAY)]),
        "scope": ([new], [list_of(new, scope="http://lists.example/part-2.crl")]),
        "key usage": ([new], [list_of(new)]),
    }[mistake]
    async with port_with(tmp_path, trusted, *lists) as port:
        assert not await port.admits(device := new.certificate("van-1"))
        assert (await port.faults(1))[0].startswith("client_port.tls.client_crl: ")
        port.lists.write_text(list_of(new))
        await port.faults(0)
        assert await port.admits(device) == (mistake != "key usage")


@conversation
async def test_a_certificate_that_only_claims_a_trusted_root_is_no_fault(tmp_path):
    root, impostor = authority(tmp_path, "root", "root"), authority(tmp_path, "impostor", "root")
    middle = authority(tmp_path, "middle", "middle", parent=impostor)
    claimed = x509.load_pem_x509_certificate(middle.file.read_bytes())
    builder = x509.CertificateBuilder(
        claimed.issuer,
        claimed.subject,
        claimed.public_key(),
        7,
        claimed.not_valid_before_utc,
        claimed.not_valid_after_utc,
    ).add_extension(
        x509.BasicConstraints(ca=True, path_length=None), True
    )  # without the identifier of its issuer's key
    forged = builder.sign(impostor._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
    stranger = middle.certificate("van-1")
    stranger[0].write_text(stranger[0].read_text() + forged)
    async with port_with(tmp_path, [root], list_of(root, scope="http://lists.example/part-2.crl")) as port:
        assert not await port.admits(stranger)
        assert not await port.admits(root.certificate("van-1"))  # its fault shows that the status is up to date
        (fault,) = await port.faults(1)
        assert "distribution point" in fault


@pytest.mark.parametrize("history", ["former key", "hold"])
@conversation
async def test_a_valid_certificate_is_not_revoked_by_a_list_that_does_not_apply_to_it(tmp_path, history):
    new, former = authority(tmp_path, "new"), authority(tmp_path, "former")
    device = new.certificate("van-1")
    other = (
        list_of(former, device[0]) if history == "former key" else list_of(new, device[0], age=0.9 * DAY, reason=HOLD)
    )
    async with port_with(tmp_path, [former, new], other, list_of(new)) as port, port.connect(device) as client:
        stream = await client.subscribe("exists n")
        port.lists.write_text(other + list_of(new, device[0], reason=HOLD))
        with pytest.raises(KittiwakeError, match="revoked"):
            await stream.take(1)
