"""The [server] security settings: access rules, server certificates, and settings rejected at startup."""

from pathlib import Path
from typing import Any

import pytest
from identities import Identities, WallClock
from structlog.testing import capture_logs

from raflora.common.auth.certificates import new_key, private_key, read_certificate
from raflora.common.auth.identity import Role, Subject
from raflora.common.errors import BadJoinToken, ConfigError, NotAllowed, NotAuthenticated
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import Tls
from raflora.coordinator.identity.caller import Caller, current_caller, own_client_id, own_enrol_key, set_current_caller
from raflora.coordinator.identity.gate import Gate, authorise
from raflora.coordinator.identity.security import security_of
from raflora.coordinator.identity.server_certificates import IssuedCertificates, WatchedCertificates
from raflora.coordinator.log_throttle import LogThrottle
from raflora.coordinator.server_config import ServerConfig

STATUS = "/raflora.v1.StatusService/GetStatus"
ADA = Subject(Role.WORKER, "clinic-a.gpu1", "clinic-a")


def server(**settings: Any) -> ServerConfig:
    return ServerConfig.model_validate(settings)


def written(folder: Path, identities: Identities) -> dict[str, str]:
    key = new_key()
    subject = Subject(Role.COORDINATOR, "coordinator", "coordinator")
    pem = identities.authority.issue(subject, private_key(key).public_key(), DAY_SECONDS, ("localhost",))
    (folder / "cert.pem").write_bytes(pem)
    (folder / "key.pem").write_bytes(key)
    return {"certificate_file": str(folder / "cert.pem"), "key_file": str(folder / "key.pem")}


# ---------------------------------------------------------------- settings


def test_the_status_reports_no_tls_on_loopback() -> None:
    security = security_of(server())
    assert security.sentence == "no TLS: anyone on this machine has full access"
    assert (security.gate, security.tls_credentials, security.issuer) == (None, None, None)
    assert security.organisation_of("ada.gpu1") == "ada.gpu1"


def test_no_tls_on_a_public_address_needs_insecure_and_is_reported_in_capitals() -> None:
    with pytest.raises(ConfigError, match=r"\[server.tls\] is not set.*`raflora init FOLDER`"):
        security_of(server(listen="0.0.0.0:7070"))
    sentence = security_of(server(listen="0.0.0.0:7070", insecure=True)).sentence
    assert sentence == "INSECURE: no TLS: ANYONE WHO CAN REACH THIS ADDRESS has full access"


def test_tls_without_client_certificates_counts_as_unauthenticated(tmp_path: Path) -> None:
    tls = written(tmp_path, Identities(tmp_path / "authority"))
    with pytest.raises(ConfigError, match="has no ca_file"):
        security_of(server(listen="0.0.0.0:7070", tls=tls))
    security = security_of(server(listen="0.0.0.0:7070", tls=tls, insecure=True))
    assert security.sentence.startswith("INSECURE: TLS without client certificates")
    assert not security.asks_for_certificates
    assert security_of(server(tls=tls)).sentence.startswith("TLS without client certificates")


def test_settings_that_contradict_each_other_are_refused(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    tls = written(tmp_path, identities)
    ca_file = str(identities.folder / "ca.pem")
    with pytest.raises(ConfigError, match="mutually exclusive"):
        security_of(server(identity=identities.settings(), tls=tls))
    with pytest.raises(ConfigError, match="insecure contradicts"):
        security_of(server(identity=identities.settings(), insecure=True))
    with pytest.raises(ConfigError, match="insecure contradicts"):
        security_of(server(tls={**tls, "ca_file": ca_file}, insecure=True))


def test_an_authority_that_others_may_read_is_refused(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    assert security_of(server(identity=identities.settings())).asks_for_certificates
    identities.folder.chmod(0o750)
    with pytest.raises(ConfigError, match="chmod 700"):
        security_of(server(identity=identities.settings()))


# ---------------------------------------------------------------- the gate


def test_no_role_may_call_an_unlisted_method() -> None:
    for role in Role:
        with pytest.raises(NotAllowed, match=r"it is allowed for no role$"):
            authorise(Subject(role, "eve", "eve"), "/raflora.v1.NewService/Anything")


def test_a_refusal_names_the_caller_the_method_and_the_allowed_roles() -> None:
    with pytest.raises(NotAllowed, match=r"^observer eve may not call Pause: it is allowed for operator$"):
        authorise(Subject(Role.OBSERVER, "eve", "eve"), "/raflora.v1.AdminService/Pause")


def test_validity_dates_are_checked_on_every_call(tmp_path: Path) -> None:
    clock = WallClock()
    identities = Identities(tmp_path / "authority")
    eve = identities.person("eve", Role.OBSERVER).certificate
    token = identities.joining("clinic-a").certificate
    assert eve is not None
    assert token is not None
    gate = Gate(identities.registry, clock)
    assert gate.admit(eve, STATUS).certificate.subject.name == "eve"
    clock.at += 366 * DAY_SECONDS
    with pytest.raises(NotAuthenticated, match="observer eve: the certificate has expired"):
        gate.admit(eve, STATUS)
    with pytest.raises(BadJoinToken, match="expired"):
        gate.admit(token, "/raflora.v1.IdentityService/Enrol")
    clock.at = 1000.0
    with pytest.raises(NotAuthenticated, match="not valid yet"):
        gate.admit(eve, STATUS)


def test_organizations_come_from_the_registry_or_from_the_certificate(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    assert Gate(identities.registry, WallClock()).organisation_of("clinic-a.gpu1.x") == "clinic-a"
    gate = Gate(None, WallClock())
    assert gate.organisation_of("nurse") == "nurse"
    pem = identities.unregistered(Subject(Role.WORKER, "nurse", "clinic-a")).certificate
    assert pem is not None
    gate.admit(pem, "/raflora.v1.FederationService/Join")
    assert gate.organisation_of("nurse") == "clinic-a"


# ---------------------------------------------------------------- the caller


async def test_the_certificate_determines_the_client_id(tmp_path: Path) -> None:
    assert current_caller() is None
    assert (own_client_id("bob"), own_enrol_key("k")) == ("bob", "k")  # without TLS
    pem = Identities(tmp_path / "authority").unregistered(ADA).certificate
    assert pem is not None
    certificate = read_certificate(pem)
    set_current_caller(Caller(certificate, is_registered=True))
    assert own_client_id("") == own_client_id("clinic-a.gpu1") == "clinic-a.gpu1"
    assert own_enrol_key("whatever") == f"certificate:{certificate.key_digest}"
    with pytest.raises(NotAllowed, match=r"worker clinic-a.gpu1 may not act as client 'clinic-a.gpu2'"):
        own_client_id("clinic-a.gpu2")
    set_current_caller(Caller(certificate, is_registered=False))
    assert own_enrol_key("k") == "k"  # the enrollment key distinguishes two certificates with the same name


# ---------------------------------------------------------------- server certificates


def test_the_coordinator_certificate_is_renewed_when_a_third_of_its_lifetime_is_left(tmp_path: Path) -> None:
    clock = WallClock()
    tls_credentials = IssuedCertificates(Identities(tmp_path / "authority", clock).authority, ("localhost",), 3000.0)
    first = tls_credentials()
    assert tls_credentials() is first
    clock.at += 3001.0 - 3600.0 / 3  # certificates are backdated by 600 seconds
    second = tls_credentials()
    assert second.certificate != first.certificate
    assert second.key != first.key
    assert second.authority == first.authority


def test_files_are_read_again_when_they_change_and_kept_when_they_break(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    files = written(tmp_path, identities)
    tls = Tls(identities.folder / "ca.pem", Path(files["certificate_file"]), Path(files["key_file"]))
    tls_credentials = WatchedCertificates(tls)
    first = tls_credentials()
    written(tmp_path, identities)
    second = tls_credentials()
    assert second.certificate != first.certificate
    with capture_logs() as logs:
        (tmp_path / "key.pem").write_bytes(new_key())
        assert tls_credentials() == second
        assert tls_credentials() == second
        (tmp_path / "cert.pem").unlink()
        assert tls_credentials() == second
    assert [(line["log_level"], line["event"]) for line in logs] == [
        ("error", "new certificate files are not used")
    ] * 2
    written(tmp_path, identities)
    assert tls_credentials() not in (first, second)


def test_a_coordinator_does_not_start_with_a_mismatched_certificate_and_key(tmp_path: Path) -> None:
    identities = Identities(tmp_path / "authority")
    files = written(tmp_path, identities)
    (tmp_path / "key.pem").write_bytes(new_key())
    with pytest.raises(ConfigError, match="does not match this key"):
        security_of(server(tls=files))


# ---------------------------------------------------------------- the log


def test_a_repeated_caller_is_logged_once_per_minute() -> None:
    quiet = LogThrottle(60.0, most=2)
    assert [quiet.unsaid("eve", at) for at in (0.0, 1.0, 59.0, 61.0)] == [0, -1, -1, 2]
    assert quiet.unsaid("bob", 61.0) == 0
    assert quiet.unsaid("cem", 61.0) == 0  # evicts eve's entry
    assert quiet.unsaid("eve", 62.0) == 0
