"""A site behind Squid reaches a coordinator behind HAProxy or nginx, or learns what is in the way."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from huggingface_hub import constants
from huggingface_hub.utils import close_session
from identities import Identities, serving
from joining_sites import federation, token_at
from proxies import HOST, Squid, clear_proxy_variables, free_port, listening, load_balancer, squid

from raflora.cli.diagnosis.checks import Check
from raflora.cli.diagnosis.hub import check_hub
from raflora.cli.diagnosis.network import Target, check_connection
from raflora.cli.main import main
from raflora.common.auth.identity import Role
from raflora.common.auth.join_token import parse_join_token
from raflora.common.errors import ProxyFailed
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.auth.certificates import pem_of
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.agent.transport.retry import is_transient
from raflora.worker.config import CoordinatorAddress, ModelConfig

pytestmark = pytest.mark.nightly

RAFLORA = (sys.executable, "-m", "raflora")
JOIN = ("worker", "--join", "clinic-a.token", "--data", "notes.csv", "--yes")
NOTES = "note,urgent\n" + "".join(f"good film {n},yes\nbad book {n},no\n" for n in range(20))


@pytest.fixture(autouse=True)
def _site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A working directory with data, no proxy variables, an empty model cache, and a hub that Squid forbids."""
    clear_proxy_variables(monkeypatch)
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setenv("HF_ENDPOINT", "https://hub.test")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)
    Path("notes.csv").write_text(NOTES)
    close_session()  # the library's client keeps the proxy with which it was created
    yield
    close_session()


@dataclass(frozen=True)
class Coordinator:
    port: int
    identities: Identities
    token: str

    @property
    def address(self) -> str:
        return f"{HOST}:{self.port}"

    async def checks(self) -> list[Check]:
        target = Target(self.address, pem_of(parse_join_token(self.token)), 30.0, is_join_token=True)
        return await check_connection(target)

    async def handshake(self) -> str:
        client = CoordinatorClient(
            CoordinatorAddress(address=self.address),
            Credentials("clinic-a", "", "0"),
            join_token=pem_of(parse_join_token(self.token)),
        )
        try:
            return (await client.handshake(is_joining=False)).model.base_model
        finally:
            await client.close()


@pytest.fixture
async def coordinator(tmp_path: Path) -> AsyncIterator[Coordinator]:
    identities = Identities(tmp_path / "authority")
    settings = federation(tmp_path, identities, model__labels=["no", "yes"], model__base_model="lab/tiny").model_dump(
        exclude_unset=True
    )
    settings["server"]["identity"]["names"] = [HOST]
    async with serving(CoordinatorConfig.model_validate(settings)) as address:
        port = int(address.rpartition(":")[2])
        token = token_at(identities, f"{HOST}:{port}")
        await asyncio.to_thread(Path("clinic-a.token").write_text, token)
        yield Coordinator(port, identities, token)


async def run(*arguments: str) -> tuple[int, str]:
    """Run a command in a process of its own, and return its exit code and standard error."""
    done = await asyncio.to_thread(
        subprocess.run, [*RAFLORA, *arguments], capture_output=True, text=True, check=False, timeout=240
    )
    return done.returncode, done.stderr


@pytest.mark.parametrize("variable", ["HTTPS_PROXY", "https_proxy"])
async def test_the_coordinator_is_reached_through_a_proxy_with_a_password(
    coordinator: Coordinator, variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with squid(coordinator.port) as proxy:
        monkeypatch.setenv(variable, proxy.url())
        checks = await coordinator.checks()
        assert await coordinator.handshake() == "lab/tiny"
    assert [(check.name, check.verdict) for check in checks] == [
        (name, "ok") for name in ("address", "proxy", "TLS", "gRPC", "federation")
    ]


@pytest.mark.parametrize(
    ("obstacle", "cause", "cure"),
    [
        ("no login", "requires a user name and a password (HTTP 407)", "set HTTPS_PROXY=http://USER:PASSWORD@"),
        ("wrong password", "rejects the user name or password (HTTP 407)", "percent-encoded"),
        ("blocked port", f"forbids connections to {HOST}:", "an address on port 443"),
        ("inspection", "TLS inspection by the proxy", f"exempt {HOST} from TLS inspection"),
    ],
)
async def test_doctor_a_worker_joining_and_status_name_the_cause_and_its_cure(
    coordinator: Coordinator, obstacle: str, cause: str, cure: str, capsys
) -> None:
    observer = coordinator.identities.person("eve", Role.OBSERVER)
    flags = ["--coordinator", coordinator.address]
    for name, content in (("ca", observer.authority), ("certificate", observer.certificate), ("key", observer.key)):
        await asyncio.to_thread(Path(name).write_bytes, content)
        flags += [f"--{name}-file", name]
    with squid(443 if obstacle == "blocked port" else coordinator.port, inspects_tls=obstacle == "inspection") as proxy:
        logins = {"no login": proxy.url(""), "wrong password": proxy.url("ada:p%40ssed")}
        os.environ["HTTPS_PROXY"] = logins.get(obstacle, proxy.url())
        *_, check = await coordinator.checks()
        with pytest.raises(ProxyFailed) as caught:
            await coordinator.handshake()
        messages = [f"{check.found}: {check.advice}", str(caught.value)]
        for command in (JOIN, ["status", *flags]):
            assert await asyncio.to_thread(main, command) == 4
            messages.append(capsys.readouterr().err.strip())
    assert check.verdict == "failed"
    assert is_transient(caught.value), "a running worker outlasts a proxy's outage"
    assert set(messages) == {messages[0]}
    assert cause in check.found
    assert cure in check.advice
    assert not any(secret in messages[0] for secret in ("ada", "p%40ss", "p@ss"))
    assert not coordinator.identities.registry.site("clinic-a").token.keys


async def test_a_stopped_proxy_and_a_stopped_coordinator_are_told_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    target = Target(f"{HOST}:{(port := free_port())}", None, 30.0)
    with squid(port) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        *_, no_coordinator = await check_connection(target)
    *_, no_proxy = await check_connection(target)
    assert no_coordinator.found.endswith(f"does not connect to {target.address} (HTTP 503)")
    assert no_proxy.found.endswith("(from HTTPS_PROXY) cannot be reached: Connection refused")


async def test_a_blocked_hub_gives_one_sentence_and_leaves_the_token_unused(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = ["coordinator.join_token_file=clinic-a.token", "model.path=lab/tiny", "data.train=notes.csv", "rank=4"]
    settings += ["data.text_column=note", "data.label_column=urgent"]
    with squid(coordinator.port) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        for command in (JOIN, ["worker", *(f"--set={setting}" for setting in settings)]):
            code, errors = await run(*command)
            assert (code, len(errors.splitlines())) == (2, 1), errors
            assert "the model hub hub.test cannot be reached (the proxy answers 403 Forbidden)" in errors
            assert "--model" in errors
    assert not coordinator.identities.registry.site("clinic-a").token.keys


@pytest.mark.torch
def test_a_trainer_whose_download_is_blocked_names_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    from raflora.worker.trainer.model.base_model import ModelError, resolve_folder  # noqa: PLC0415 - imports torch

    monkeypatch.setattr(constants, "ENDPOINT", "https://hub.test")
    with squid(443) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        with pytest.raises(ModelError, match=r"hub\.test cannot be reached \(403 Forbidden\).* with --model"):
            resolve_folder(ModelConfig(path="lab/tiny"))


def test_a_cached_model_needs_the_hub_only_where_its_library_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = "a" * 40
    repository = tmp_path / "hub" / "models--lab--tiny"
    for name, content in (("refs/main", commit), (f"snapshots/{commit}/config.json", "{}")):
        (repository / name).parent.mkdir(parents=True)
        (repository / name).write_text(content)
    with squid(443) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        (check,) = check_hub(ModelConfig(path="lab/tiny"))
        assert check.advice == "set model.offline = true to use the cached copy"
        assert check_hub(ModelConfig(path="lab/tiny", offline=True)) == []
        assert check_hub(ModelConfig(path="lab/tiny", revision=commit)) == []
    assert check_hub(ModelConfig(path="lab/tiny")) == [], "without any connection, the library uses its cache"
    assert "Connection refused" in check_hub(ModelConfig(path="lab/other"))[0].found


@pytest.mark.parametrize("name", ["haproxy", "nginx"])
async def test_a_load_balancer_passes_mutual_tls_through(
    coordinator: Coordinator, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public = Coordinator(free_port(), coordinator.identities, coordinator.token)
    backend = f"127.0.0.1:{coordinator.port}"
    with (
        load_balancer(name, tmp_path, public.port, coordinator=backend, dashboard=backend),
        squid(public.port) as proxy,
    ):
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        assert {check.verdict for check in await public.checks()} == {"ok"}
        assert await public.handshake() == "lab/tiny"


def hosts_asked_of(proxy: Squid) -> set[str]:
    return {line.split()[6] for line in proxy.access_log.read_text().splitlines() if " CONNECT " in line}


@pytest.mark.torch
@pytest.mark.usefixtures("starts_by_itself")
def test_a_site_behind_a_proxy_without_the_hub_joins_and_trains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from tiny_models import save_distilbert  # noqa: PLC0415 - imports torch

    model = str(save_distilbert(tmp_path / "model"))
    port = free_port()
    public = free_port()
    backend = f"127.0.0.1:{port}"
    subject = "--model", model, "--labels", "no,yes", "--no-secure-aggregation"
    assert main(["init", "fed", "--name", HOST, "--port", str(port), *subject]) == 0
    address = f"{HOST}:{public}"
    assert main(["site", "add", "clinic-a", "--folder", "fed", "--coordinator", address, "--out", JOIN[2]]) == 0
    settings = [f"server.listen={backend}", "rounds.num_rounds=2", "rounds.min_clients=1", "rounds.quorum=1"]
    start = [*RAFLORA, "coordinator", "--config", "fed/federation.toml", *(f"--set={each}" for each in settings)]
    with (
        load_balancer("haproxy", tmp_path, public, coordinator=backend, dashboard=backend),
        squid(public) as proxy,
        listening(start, port, tmp_path / "coordinator.log"),
    ):
        monkeypatch.setenv("HTTPS_PROXY", proxy.url())
        code, errors = asyncio.run(run(*JOIN, "--model", model, "--rank", "4"))
        assert code == 0, errors
        capsys.readouterr()
        assert main(["rounds", "--identity", "fed/operator", "--coordinator", backend, "--format", "json"]) == 0
        assert hosts_asked_of(proxy) == {address}
    assert len(json.loads(capsys.readouterr().out)["rounds"]) == 2
    assert "Traceback" not in errors
    assert "p%40ss" not in errors + Path("clinic-a.toml").read_text()
