"""`raflora doctor` names the cause of each problem and changes nothing. Every problem is really produced."""

import asyncio
import json
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from canned_coordinator import Canned
from canned_coordinator import serving as canned_serving
from coordinators import settings_of
from doctors_cases import identity, listening
from identities import Identities, serving
from joining_sites import worker

from raflora.cli.diagnosis import network
from raflora.cli.diagnosis.checks import Check, Verdict, as_json, ok, warning, worst
from raflora.cli.diagnosis.network import Target, check_connection, clock
from raflora.cli.main import main
from raflora.common.auth.identity import Role, Subject
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.common.transport.channel import Pem, Tls
from raflora.common.version import software_version
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.servicers.interceptor import refusals
from raflora.worker.policy_config import SitePolicy

pytestmark = pytest.mark.search

SECONDS = 1.0  # the timeout for servers that are meant to stay silent
LONG_SECONDS = 30.0  # the timeout for servers that respond; a bound, not an expectation


@pytest.fixture
def identities(tmp_path: Path) -> Identities:
    return Identities(tmp_path / "authority")


@asynccontextmanager
async def federation(folder: Path, identities: Identities, **identity: Any) -> AsyncIterator[str]:
    settings = settings_of(folder / "federation", server__identity=identities.settings(**identity))
    async with serving(CoordinatorConfig.model_validate(settings)) as address:
        yield address


async def way(address: str, tls: Tls | Pem | None, **how: Any) -> dict[str, Check]:
    return {
        check.name: check
        for check in await check_connection(Target(address, tls, how.pop("seconds", LONG_SECONDS), **how))
    }


def only_failure(checks: dict[str, Check]) -> tuple[str, str]:
    failures = [check for check in checks.values() if check.verdict is Verdict.FAILED]
    assert len(failures) == 1, checks
    assert failures[0].advice
    return failures[0].name, failures[0].found


def patience_with(answer: bytes | None) -> float:
    return SECONDS if answer is None else LONG_SECONDS


# --- the connection to the coordinator


async def test_an_admitted_worker_passes_every_check(identities: Identities, tmp_path: Path) -> None:
    async with federation(tmp_path, identities) as address:
        checks = await way(address, identities.worker("clinic-a"))
    assert {check.verdict for check in checks.values()} == {Verdict.OK}
    assert list(checks) == ["address", "DNS", "TCP", "TLS", "gRPC", "federation", "clock"]
    assert checks["federation"].found.startswith("digits, base model tiny; protocol 1")


@pytest.mark.parametrize(
    ("policy", "found"),
    [
        (SitePolicy(allowed_federations=("digits",)), "allows this federation"),
        (SitePolicy(allowed_federations=("stroke",)), "allowed_federations allows stroke"),
        (SitePolicy(require_masked=True), "secure aggregation is required"),
    ],
)
async def test_a_site_learns_whether_its_policy_lets_it_take_part(
    policy: SitePolicy, found: str, identities: Identities, tmp_path: Path
) -> None:
    site = worker(tmp_path).model_copy(update={"policy": policy})
    async with federation(tmp_path, identities) as address:
        checks = await way(address, identities.worker("clinic-a"), site=site)
    assert found in checks["policy"].found
    assert (checks["policy"].verdict is Verdict.OK) == (found == "allows this federation")


async def test_a_coordinator_that_should_have_been_upgraded_first_is_named(
    identities: Identities, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "software_version", lambda: "99.0.0")  # patches only the client side
    async with federation(tmp_path, identities) as address:
        checks = await way(address, identities.worker("clinic-a"))
    assert (checks["upgrade"].verdict, checks["upgrade"].advice[:29]) == (
        Verdict.WARNING,
        "upgrade the coordinator first",
    )


async def test_an_operator_and_a_join_token_run_the_checks_that_their_role_allows(
    identities: Identities, tmp_path: Path
) -> None:
    async with federation(tmp_path, identities) as address:
        for pem, is_token in (
            (identities.person("eve", Role.OPERATOR), False),
            (identities.joining("clinic-a"), True),
        ):
            checks = await way(address, pem, is_join_token=is_token)
            assert checks["federation"].found.startswith("serving")
            # The operator also sees the federation's warnings.
            assert worst(checks.values()) is (Verdict.OK if is_token else Verdict.WARNING)
            assert ("status" in checks) is not is_token
    assert not identities.registry.site("clinic-a").token.keys  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("address", "name", "cause"),
    [
        ("http://coordinator:7070", "address", "expected only HOST:PORT"),
        ("coordinator", "address", "expected HOST:PORT"),
        ("no-such-host.invalid:7070", "DNS", "the name no-such-host.invalid cannot be resolved"),
        ("127.0.0.1:1", "TCP", "nothing listens on this port"),
    ],
)
async def test_failures_before_any_response_are_named(address: str, name: str, cause: str) -> None:
    found = only_failure(await way(address, None))
    assert found[0] == name
    assert cause in found[1]


HTTP = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"


@pytest.mark.parametrize(
    ("answer", "name", "cause"),
    [
        (HTTP, "gRPC", "a web server answers (HTTP/1)"),
        (b"220 mail.example ESMTP\r\n", "gRPC", "not a gRPC server"),
        (b"", "gRPC", "closed the connection"),
        (None, "gRPC", "nothing answers"),
        (b"\x15\x03\x01\x00\x02\x02\x46", "gRPC", "it uses TLS, but this side does not"),
    ],
)
async def test_other_programs_are_recognized_without_tls(answer: bytes | None, name: str, cause: str) -> None:
    with listening(answer) as address:
        found = only_failure(await way(address, None, seconds=patience_with(answer)))
    assert found[0] == name
    assert cause in found[1]


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        (HTTP, "it does not use TLS"),
        (b"", "closed during the TLS handshake"),
        (None, "no TLS answer within 1 s"),
    ],
)
async def test_other_programs_are_recognized_with_tls(identities: Identities, answer: bytes | None, cause: str) -> None:
    with listening(answer) as address:
        name, found = only_failure(await way(address, identities.nobody(), seconds=patience_with(answer)))
    assert name == "TLS"
    assert cause in found


async def test_a_machine_that_drops_every_packet() -> None:
    # With a full accept queue, the kernel drops the next SYN, as a firewall does.
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen(0)
        address = server.getsockname()
        waiting = [socket.socket() for _ in range(8)]
        for one in waiting:
            one.setblocking(False)
            one.connect_ex(address)
        name, found = only_failure(await way(f"127.0.0.1:{address[1]}", None, seconds=SECONDS))
        for one in waiting:
            one.close()
    assert name == "TCP"
    assert "does not answer within 1 s: a firewall" in found


async def test_a_certificate_problem_names_the_side_and_the_cause(identities: Identities, tmp_path: Path) -> None:
    good = identities.worker("clinic-a")
    stranger = Identities(tmp_path / "stranger")
    worker = Subject(Role.WORKER, "clinic-a", "clinic-a")
    cases = {
        "the coordinator's certificate was issued by an untrusted CA": Pem(
            stranger.authority.certificate, good.certificate, good.key
        ),
        "this side has none": identities.nobody(),
        "this side's certificate has expired": identities.issued_at(time.time() - 9 * DAY_SECONDS, worker),
        "this side's certificate is not valid yet": identities.issued_at(time.time() + 9 * DAY_SECONDS, worker),
        "does not accept this side's certificate": identities.of_a_stranger(worker),
    }
    async with federation(tmp_path, identities) as address:
        for cause, pem in cases.items():
            name, found = only_failure(await way(address, pem))
            assert name == "TLS"
            assert cause in found
        name, found = only_failure(await way(address, None))
        assert (name, "it uses TLS, but this side does not" in found) == ("gRPC", True)


async def test_a_coordinator_under_another_name(identities: Identities, tmp_path: Path) -> None:
    async with federation(tmp_path, identities, names=["coordinator.example"]) as address:
        name, found = only_failure(await way(address, identities.worker("clinic-a")))
    assert name == "TLS"
    assert "is for coordinator.example, not for 127.0.0.1" in found


@pytest.mark.parametrize(
    ("days", "cause"), [(-40.0, "the coordinator's certificate has expired"), (40.0, "is not valid yet")]
)
async def test_a_coordinator_whose_clock_or_certificate_is_wrong(tmp_path: Path, days: float, cause: str) -> None:
    there = time.time() + days * DAY_SECONDS
    identities = Identities(tmp_path / "authority")
    settings = settings_of(tmp_path / "federation", server__identity=identities.settings())
    async with serving(CoordinatorConfig.model_validate(settings), lambda: there) as address:
        name, found = only_failure(await way(address, identities.worker("clinic-a")))
    assert name == "TLS"
    assert cause in found
    assert "this machine's clock: " in found


async def test_a_revoked_identity_is_reported(identities: Identities, tmp_path: Path) -> None:
    pem = identities.worker("clinic-a")
    identities.registry.revoke_site("clinic-a")
    async with federation(tmp_path, identities) as address:
        name, found = only_failure(await way(address, pem))
    assert (name, "revoked this identity" in found) == ("federation", True)


async def test_a_grpc_server_that_is_not_a_coordinator_is_reported() -> None:
    with canned_serving(Canned()) as address:  # serves the status, not the federation
        name, found = only_failure(await way(address, None))
    assert name == "federation"
    assert "is a gRPC server, but not a coordinator" in found


@pytest.mark.parametrize(("ahead", "words"), [(90.0, "1 min 30 s behind"), (-7200.0, "2 h 0 min ahead of")])
def test_clock_skew_is_reported(ahead: float, words: str) -> None:
    assert clock(ahead).verdict is Verdict.WARNING
    assert words in clock(ahead).found
    assert clock(59.0).verdict is Verdict.OK


# --- the command


def worker_settings(folder: Path, coordinator: str) -> Path:
    (folder / "train.jsonl").write_text("{}\n")
    (folder / "model").mkdir(exist_ok=True)
    (folder / "model" / "config.json").write_text("{}")
    (folder / "model" / "model.safetensors").write_bytes(b"weights")
    path = folder / "worker.toml"
    path.write_text(
        f'rank = 4\nstate_dir = "{folder}/state"\n[coordinator]\n{coordinator}\n'
        f'[model]\npath = "{folder}/model"\ndevice = "cpu"\n[data]\ntrain = "{folder}/train.jsonl"\n'
    )
    return path


async def run(*arguments: str) -> tuple[int, dict[str, Any]]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "raflora.cli.main", "doctor", "--format", "json", *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    said, complaint = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode is not None
    return process.returncode, json.loads(said or "{}") or {"said": complaint.decode()}


async def test_a_worker_with_a_token_before_its_first_start(identities: Identities, tmp_path: Path) -> None:
    async with federation(tmp_path, identities) as address:
        (tmp_path / "token").write_text(identities.issuer.invite(
            "clinic-a", workers=1, days=7, again=False, address=address
        )[1].text)  # fmt: skip
        (tmp_path / "token").chmod(0o644)
        code, found = await run("--config", str(worker_settings(tmp_path, f'join_token_file = "{tmp_path}/token"')))
    assert (code, found["verdict"] in {"ok", "warning"}) == (0, True), found
    names = [check["name"] for check in found["checks"]]
    assert names[:5] == ["settings", "versions", "training libraries", "join token", "identity"]
    assert [(check["verdict"], check["advice"]) for check in found["checks"] if check["name"] == "join token"] == [
        ("warning", "whether it is used up can be checked only by starting the worker"),
        ("warning", f"chmod 600 {tmp_path}/token"),
    ]
    (labels,) = (check["found"] for check in found["checks"] if check["name"] == "labels")
    assert labels.startswith("not checked: ")  # reading the federation's labels requires a certificate
    assert names[-4:] == ["state_dir", "model", "data.train", "device"]
    assert not (tmp_path / "state").exists()  # nothing was changed


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("answer", "verdict", "found"),
    [
        (b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n", "ok", "is reachable; the worker's log shows"),
        (b"HTTP/1.1 307 Elsewhere\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n", "ok", "is reachable"),
        (b"\x00\x01", "warning", "the store cannot be reached"),
    ],
)
async def test_the_sites_object_store_is_checked_for_reachability(
    answer: bytes, verdict: str, found: str, tmp_path: Path
) -> None:
    with listening(answer) as address:
        settings = worker_settings(tmp_path, f'address = "127.0.0.1:1"\nstore = "http://{address}"')
        _, said = await run("--config", str(settings))
    (store,) = (check for check in said["checks"] if check["name"] == "store")
    assert (store["verdict"], f"http://{address}" in store["found"], found in store["found"]) == (verdict, True, True)


def test_a_failed_check_is_a_line_with_advice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = worker_settings(tmp_path, 'address = "127.0.0.1:1"')
    assert main(["doctor", "--config", str(settings), "--set", "launch.shard_base=true"]) == 1
    shown = capsys.readouterr().out
    assert "failed  TCP" in shown
    assert "-> check that the coordinator is running" in shown
    assert "failed  launch" in shown


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("rank = 4\nranks = 5\n[data]\ntrain = 'x'\n[model]\npath = 'x'\n", "there is no such key; did you mean rank?"),
        ("rank = \n", "not valid TOML"),
        ("name = 'x'\n", "cannot infer the role of these settings"),
    ],
)
def test_settings_that_are_wrong_are_the_first_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: str, cause: str
) -> None:
    (tmp_path / "some.toml").write_text(content)
    assert main(["doctor", "--config", str(tmp_path / "some.toml"), "--format", "json"]) == 1
    found = json.loads(capsys.readouterr().out)["checks"]
    assert [check["name"] for check in found] == ["settings"]
    assert cause in found[0]["found"]


def test_settings_for_a_custom_script_need_no_model_and_no_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "site.toml"
    coordinator = '[coordinator]\naddress = "127.0.0.1:1"'
    privacy = "[policy.privacy]\nepsilon = 8"
    file.write_text(f'rank = 4\nstate_dir = "{tmp_path}/state"\n{coordinator}\n{privacy}\n')
    assert main(["doctor", "--config", str(file), "--format", "json"]) == 1
    verdicts = {check["name"]: check["verdict"] for check in json.loads(capsys.readouterr().out)["checks"]}
    assert (verdicts["settings"], verdicts["script"], verdicts["TCP"]) == ("ok", "ok", "failed")
    (tmp_path / "state").mkdir()
    assert main(["privacy", "--config", str(file)]) == 0
    assert "epsilon 0.00 of 8 is spent" in capsys.readouterr().out


def test_a_missing_settings_file_gets_advice_about_the_flag(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--config", str(tmp_path / "wroker.toml"), "--format", "json"]) == 1
    (found,) = json.loads(capsys.readouterr().out)["checks"]
    assert found["advice"] == "pass the settings file with --config"


def test_settings_and_connection_flags_exclude_each_other(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = worker_settings(tmp_path, 'address = "127.0.0.1:1"')
    assert main(["doctor", "--config", str(settings), "--coordinator", "a:1"]) == 2
    assert "the settings define the connection" in capsys.readouterr().err


async def test_a_person_needs_nothing_but_the_identity(identities: Identities, tmp_path: Path) -> None:
    folder = identity(tmp_path / "operator", identities.person("eve", Role.OPERATOR))
    async with federation(tmp_path, identities) as address:
        folder.write("address", f"{address}\n".encode())
        before = refusals.copy()
        code, found = await run("--identity", str(folder.path))
        assert refusals == before  # otherwise the coordinator would log a refused call
    assert (code, found["verdict"]) == (0, "warning"), found
    assert found["checks"][-2]["found"] == f"digits; coordinator version {software_version()}"
    assert [check["found"][:23] for check in found["checks"] if check["verdict"] == "warning"] == [
        "the first worker to joi"
    ]


def test_the_overall_verdict_is_the_worst_one() -> None:
    assert worst([]) is Verdict.OK
    assert as_json([ok("a", "b"), warning("c", "d", "e")]) == {
        "verdict": "warning",
        "checks": [
            {"name": "a", "verdict": "ok", "found": "b", "advice": ""},
            {"name": "c", "verdict": "warning", "found": "d", "advice": "e"},
        ],
    }
