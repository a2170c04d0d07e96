"""A running coordinator presents its new certificate to new connections, without a restart."""

import asyncio
import socket
import ssl
from pathlib import Path

from coordinators import config_of
from cryptography import x509
from identities import Identities, WallClock, a_house, channel_as, serving

from raflora.common.auth.certificates import new_key, private_key
from raflora.common.auth.identity import Role, Subject
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.v1 import status_pb2, status_pb2_grpc

SECONDS = 30.0  # for one call; a bound, not an expectation
SHORT_DAYS = 0.03  # 2,592 s; with the 600 s by which they are backdated a third of that life is 1,064 s


def serial_shown_by(address: str) -> int:
    """Return the serial number of the certificate presented to a new connection. Blocking."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), SECONDS) as plain, context.wrap_socket(plain) as secure:
        shown = secure.getpeercert(binary_form=True)
    assert shown is not None
    return x509.load_der_x509_certificate(shown).serial_number


async def test_a_coordinator_renews_the_certificate_that_it_issued_to_itself(tmp_path: Path) -> None:
    clock = WallClock()
    clock.at -= 2000.0  # so that both certificates are valid now
    async with a_house(tmp_path, clock, certificate_days=SHORT_DAYS) as house:
        first = await asyncio.to_thread(serial_shown_by, house.address)
        assert await asyncio.to_thread(serial_shown_by, house.address) == first
        clock.at += 2000.0
        second = await asyncio.to_thread(serial_shown_by, house.address)
        assert second != first
        assert await asyncio.to_thread(serial_shown_by, house.address) == second
        await house.shake_hands(house.identities.worker("clinic-a"))


async def test_replaced_certificate_files_are_used_and_open_connections_survive(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    files = {"ca_file": str(identities.folder / "ca.pem"), **write_certificate(tmp_path, identities)}
    observer = identities.unregistered(Subject(Role.OBSERVER, "eve", "eve"))
    async with serving(config_of(tmp_path / "federation", server__tls=files)) as address:
        first = await asyncio.to_thread(serial_shown_by, address)
        async with channel_as(address, observer) as channel:
            stub = status_pb2_grpc.StatusServiceStub(channel)
            await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=SECONDS)
            write_certificate(tmp_path, identities)
            second = await asyncio.to_thread(serial_shown_by, address)
            assert second != first
            await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=SECONDS)
        async with channel_as(address, observer) as channel:
            stub = status_pb2_grpc.StatusServiceStub(channel)
            await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=SECONDS)


def write_certificate(folder: Path, identities: Identities) -> dict[str, str]:
    """Write a new coordinator certificate and key."""
    key = new_key()
    subject = Subject(Role.COORDINATOR, "coordinator", "coordinator")
    certificate = identities.authority.issue(subject, private_key(key).public_key(), DAY_SECONDS, ("127.0.0.1",))
    (folder / "cert.pem").write_bytes(certificate)
    (folder / "key.pem").write_bytes(key)
    return {"certificate_file": str(folder / "cert.pem"), "key_file": str(folder / "key.pem")}
