"""Real proxies on loopback: Squid, and load balancers with the configurations in examples/hospital.

Only Squid knows the coordinator's host name, so a connection that bypasses it fails.
"""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

HOST = "fl.test"
LOGIN = "ada:p%40ss"  # gRPC by itself ignores a proxy whose password has an @
SECONDS = 60
EXAMPLES = Path(__file__).resolve().parents[1] / "examples" / "hospital"
_SQUID_HELPERS = Path("/usr/lib/squid")
_NGINX_STREAM = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
_PASSWORDS = "ada:$apr1$raflora$F2gOyqGW53.Wzst4cI3TL1\n"
_SQUID = """
http_port 127.0.0.1:{port} {inspection}
hosts_file {folder}/hosts
auth_param basic program {helpers}/basic_ncsa_auth {folder}/passwords
acl known proxy_auth REQUIRED
acl coordinator dstdomain -n {host}
acl allowed port {allowed}
http_access deny !known
http_access allow CONNECT coordinator allowed
http_access deny all
access_log stdio:{folder}/access.log
cache_log {folder}/cache.log
pid_filename none
visible_hostname squid.test
udp_incoming_address 127.0.0.1
pinger_enable off
shutdown_lifetime 0 seconds
"""
_INSPECTION = """ssl-bump tls-cert={folder}/inspection.pem generate-host-certificates=on
sslcrtd_program {helpers}/security_file_certgen
sslcrtd_children 1
ssl_bump bump all"""


def program(name: str) -> str:
    """Return the path of a program, or skip the test."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin") or pytest.skip(f"needs {name}")


def clear_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


def certificate_for(name: str, certificate: Path, key: Path) -> None:
    """Write a self-signed certificate, which can also serve as a CA."""
    command = [program("openssl"), "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={name}"]
    command += ["-addext", f"subjectAltName=DNS:{name}", "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True, timeout=SECONDS)


def example(name: str, changes: Mapping[str, object]) -> str:
    """Return a shipped configuration with the test's addresses and paths."""
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    for old, new in changes.items():
        assert old in text, old
        text = text.replace(old, str(new))
    return text


@contextmanager
def listening(command: Sequence[object], port: int, log: Path) -> Iterator[None]:
    """Run a server from the moment at which its port accepts connections."""
    with log.open("w") as file, subprocess.Popen(list(map(str, command)), stdout=file, stderr=file) as process:
        try:
            while not _accepts(port):
                with suppress(subprocess.TimeoutExpired):
                    pytest.fail(f"{command[0]} exited with {process.wait(0.05)}: {log.read_text()}")
            yield
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(SECONDS)
            process.kill()


def _accepts(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@dataclass(frozen=True)
class Squid:
    port: int
    access_log: Path

    def url(self, login: str = LOGIN) -> str:
        return f"http://{login}{'@' if login else ''}127.0.0.1:{self.port}"


@contextmanager
def squid(allowed_port: int, *, inspects_tls: bool = False) -> Iterator[Squid]:
    """Run a proxy that requires LOGIN and allows only CONNECT to this port of HOST."""
    binary = program("squid")
    port = free_port()
    if not (_SQUID_HELPERS / ("security_file_certgen" if inspects_tls else "basic_ncsa_auth")).exists():
        pytest.skip(f"needs Squid with OpenSSL, and its helpers in {_SQUID_HELPERS}")
    # Started as root, Squid becomes another user, who cannot enter tmp_path.
    with tempfile.TemporaryDirectory(prefix="raflora-squid-") as name:
        folder = Path(name)
        folder.chmod(0o777)
        (folder / "hosts").write_text(f"127.0.0.1 {HOST}\n")
        (folder / "passwords").write_text(_PASSWORDS)
        values = {"folder": folder, "helpers": _SQUID_HELPERS, "host": HOST, "port": port, "allowed": allowed_port}
        if inspects_tls:
            parts = folder / "ca.pem", folder / "key.pem"
            certificate_for("inspection.test", *parts)
            (folder / "inspection.pem").write_text("".join(part.read_text() for part in parts))
        inspection = _INSPECTION.format(**values) if inspects_tls else ""
        (folder / "squid.conf").write_text(_SQUID.format(**values, inspection=inspection))
        for file in folder.iterdir():
            file.chmod(0o644)
        command = [binary, "-N", "-d", "1", "-n", f"raflora{port}", "-f", folder / "squid.conf"]
        with listening(command, port, folder / "output"):
            yield Squid(port, folder / "access.log")


@contextmanager
def load_balancer(name: str, folder: Path, port: int, *, coordinator: str, dashboard: str) -> Iterator[None]:
    """Run "haproxy" or "nginx" on a port that stands for 443."""
    changes = {
        "0.0.0.0:443": f"127.0.0.1:{port}",
        "127.0.0.1:7070": coordinator,
        "127.0.0.1:4443": dashboard,
        "fl.example.org": HOST,
        "dashboard.example.org": "dashboard.test",
    }
    binary = program(name)
    settings = folder / f"{name}.conf"
    if name == "haproxy":
        settings.write_text("global\n    maxconn 100\n" + example("haproxy.cfg", changes))
        command = [binary, "-f", settings]
    else:
        if not _NGINX_STREAM.exists():
            pytest.skip(f"needs {_NGINX_STREAM}")
        main = f"load_module {_NGINX_STREAM};\ndaemon off;\npid {folder}/nginx.pid;\nevents {{}}\n"
        settings.write_text(main + example("nginx-stream.conf", changes))
        command = [binary, "-e", "stderr", "-c", settings]
    with listening(command, port, folder / f"{name}.log"):
        yield
