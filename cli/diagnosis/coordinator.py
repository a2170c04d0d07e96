"""Read-only checks of a coordinator's machine: state folder, journal, port and certificate authority (CA)."""

import fcntl
import os
import socket
import sqlite3
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

from raflora.cli.diagnosis.checks import Check, failed, ok, warning
from raflora.cli.diagnosis.machine import check_disk, check_private
from raflora.cli.diagnosis.network import check_certificate_files
from raflora.cli.support.formatting import counted
from raflora.common.auth.certificates import describe
from raflora.common.errors import ConfigError, RafloraError, Unavailable
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import Tls, is_loopback
from raflora.common.transport.reachability import host_and_port
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.identity.registry import Registry
from raflora.coordinator.identity.security import security_of
from raflora.coordinator.initialization import read_spec
from raflora.coordinator.server_config import ServerConfig
from raflora.coordinator.stores.database import SCHEMA_VERSION, public_name, sqlite_file
from raflora.coordinator.stores.leader_lock import LeaderLock
from raflora.coordinator.stores.lock import LOCK_FILE
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.owner import OWNER_FILE

_CONNECT_SECONDS = 3.0
_START_DATABASE = "start the database, or correct store.journal"


def check_coordinator(config: CoordinatorConfig, now: float) -> Iterator[Check]:
    """Check everything that could prevent a coordinator with these settings from serving on this machine."""
    yield from check_disk("state_dir", config.state_dir)
    yield from check_private("state_dir", {"the journal": config.state_dir}, warning)
    holder = _holder_of(config.state_dir)
    if holder:
        yield ok("lock", f"a coordinator is running on this state_dir (process {holder})")
    else:
        yield ok("lock", "no coordinator is running on this state_dir")
    is_one_here = yield from _journal(config)
    if config.store.blobs:
        yield _object_store(config.store.blobs)
    if config.adapter.spec is not None:
        yield _spec(config, config.adapter.spec)
    yield _port(config.server.listen, is_running=bool(holder), is_one_here=is_one_here)
    yield from _security(config.server, now)
    if config.server.identity is not None:
        yield from _sites(config, config.server.identity.folder)


def _holder_of(state_dir: Path) -> str:
    """Return the ID of the process that holds the state folder's lock, or "" if it is not locked."""
    try:
        descriptor = os.open(state_dir / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
    finally:
        os.close(descriptor)
    return ""


def _journal(config: CoordinatorConfig) -> Generator[Check, None, bool]:
    """Check the journal. Return whether a coordinator on this machine holds or is waiting for the leader lock."""
    url = config.store.journal
    try:
        file = sqlite_file(url) if url else config.state_dir / "journal.sqlite"
        if file is not None:
            yield _journal_file(file)
            return False
        with closing(LeaderLock(url, config.name, "")) as lock:
            found = lock.look()
    except RafloraError as error:
        yield failed("journal", str(error), _START_DATABASE if isinstance(error, Unavailable) else "")
        return False
    tables = {0: "the first start can create its tables", SCHEMA_VERSION: "its tables exist"}
    older = "the next start will migrate its tables; older raflora versions cannot read them after that"
    yield ok("journal", f"{public_name(url)} is reachable, and {tables.get(found.schema, older)}")
    if found.is_fsync_off:
        risk = "the database runs with fsync = off, so a power loss can destroy acknowledged results"
        yield warning("durability", risk, "set fsync = on in postgresql.conf")
    if found.is_replication_async:
        risk = "the database's replication is asynchronous, so a database failover can lose acknowledged results"
        yield warning("replication", risk, "list every replica that may be promoted in synchronous_standby_names")
    others = f"; {found.others} more on standby" if found.others else ""
    if found.is_held:
        yield ok("first place", f"{found.holder} is the leader{others}")
    else:
        last = f"; the last leader was {found.holder}" if found.holder else ""
        yield ok("first place", f"no leader; the next coordinator to start will take the leader lock{last}")
    return found.is_here


def _journal_file(path: Path) -> Check:
    if not path.exists():
        return ok("journal", f"{path.absolute()}: does not exist yet; the first start creates it")
    advice = "stop the coordinator, keep the whole folder, and restore a backup"
    try:
        url = f"file:{quote(str(path.absolute()))}?mode=ro"
        with closing(sqlite3.connect(url, uri=True, timeout=_CONNECT_SECONDS)) as connection:
            found = str(connection.execute("PRAGMA integrity_check(1)").fetchone()[0])
    except sqlite3.DatabaseError as error:
        return failed("journal", f"{path}: {error}", advice)
    if found != "ok":
        return failed("journal", f"{path}: {found}", advice)
    return ok("journal", f"{path}: intact; the coordinator also verifies every entry's seal at startup")


def _object_store(url: str) -> Check:
    """Check read access to the object store. Write access is tested only when the coordinator starts."""
    try:
        bucket = Bucket(url, logs=False, is_patient=False)
        bucket.connect()
        owner = bucket.read(OWNER_FILE)
    except RafloraError as error:
        return failed("store.blobs", str(error))
    in_use = "contains adapters; the coordinator verifies at startup that they belong to this federation"
    found = in_use if owner else "is empty; the first start claims it"
    return ok("store.blobs", f"{url} is reachable and {found}")


def _spec(config: CoordinatorConfig, path: Path) -> Check:
    try:
        spec, digest = read_spec(config, path)
    except RafloraError as error:
        if (config.state_dir / "journal.sqlite").exists():
            return warning("adapter.spec", str(error), "needed only if this federation is not initialized yet")
        return failed("adapter.spec", str(error), "run `raflora spec MODEL --out FILE` on a machine with torch")
    return ok("adapter.spec", f"{path}: {len(spec.modules)} modules, base model {digest[:12]}")


def _port(listen: str, *, is_running: bool, is_one_here: bool) -> Check:
    """Check that the port is free. `is_running` means that state_dir is locked, which a standby has not done yet."""
    if listen.startswith("unix:") or listen.endswith(":0"):
        return ok("port", listen)
    try:
        host, port = host_and_port(listen)
    except ConfigError as error:
        return failed("port", str(error), "set server.listen to HOST:PORT")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as candidate:
            candidate.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            candidate.bind((host, port))
    except OSError as error:
        if (is_running or is_one_here) and error.errno != 13:
            return ok("port", f"{listen} is in use by the running coordinator")
        return failed(
            "port",
            f"cannot bind {listen}: {error.strerror or error}",
            "check that the port is unused, that this user may bind it, and that the address belongs to this machine",
        )
    if is_running:
        advice = "check whether it was started with different settings"
        return warning("port", f"a coordinator is running, but nothing listens on {listen}", advice)
    return ok("port", f"{listen} is free")


def _sites(config: CoordinatorConfig, authority: Path) -> Iterator[Check]:
    """Check that enough sites are admitted for rounds and secure aggregation. Ranks are known only after they join."""
    try:
        sites = [site for site in Registry(authority).sites() if not site.is_revoked]
    except RafloraError as error:
        yield failed("sites", f"cannot read the admitted sites: {error}", "restore the CA folder from a backup")
        return
    workers = sum(max(site.token.workers, len(site.keys)) for site in sites)
    found = f"{counted(len(sites), 'site')} with {counted(workers, 'worker')} admitted"
    more = f"admit more sites: raflora site add NAME --folder {authority}"
    if workers < config.rounds.min_clients:
        found += f", but rounds.min_clients is {config.rounds.min_clients}: no round can open"
        yield warning("sites", found, more)
    else:
        yield ok("sites", found)
    fewest = config.aggregation.min_organisations
    if config.aggregation.masked and len(sites) < fewest:
        advice = f"{more}; or create a federation with `raflora init --no-secure-aggregation`"
        yield warning("masked sums", f"secure aggregation needs at least {fewest} sites", advice)
    elif config.aggregation.masked:
        hint = "`raflora plan` and `raflora doctor --identity FOLDER` list ranks that too few sites train"
        yield ok("masked sums", f"secure aggregation over at least {fewest} sites; {hint}")


def _security(server: ServerConfig, now: float) -> Iterator[Check]:
    """Check the access control settings, and the certificates and their validity periods."""
    if server.identity is not None:
        yield from check_private(
            "authority",
            {"the CA folder": server.identity.folder, "the CA key": server.identity.folder / "ca.key"},
        )
    if server.tls is not None:
        files = Tls(server.tls.ca_file, server.tls.certificate_file, server.tls.key_file)
        yield from check_certificate_files(files, now)
    try:
        security = security_of(server, lambda: now)
    except ConfigError as error:
        yield failed("security", str(error))
        return
    if security.issuer is not None:
        authority = describe(security.issuer.authority.certificate)
        names = ", ".join(server.identity.names) if server.identity else ""
        yield ok(
            "authority",
            f"{authority.issuer}, valid until {format_timestamp(authority.not_after)}; server names: {names}",
        )
    if server.insecure and not is_loopback(server.listen):
        yield warning("security", security.sentence, "run `raflora init` to create a folder for [server.identity]")
    else:
        yield ok("security", security.sentence)
