"""The registry of a federation's sites and people: their enrolled keys and their revocations.

Each entry is a JSON file, written durably under a lock, so that both the CLI and a running coordinator can change it.
A file is reread whenever it changes, so a revocation takes effect on the next call.

    authority/sites/clinic-a.json    authority/people/eve.json
"""

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from raflora.common.auth.certificates import Certificate
from raflora.common.auth.identity import Role, Subject, is_name
from raflora.common.errors import (
    BadJoinToken,
    ConfigError,
    CorruptStore,
    IdentityConflict,
    InvalidRequest,
    Revoked,
    TooBusy,
)
from raflora.common.system.durable import shortage_of, sweep_parts, write_durably
from raflora.common.system.failpoints import reach
from raflora.common.system.file_stamp import NO_FILE, FileStamp, file_stamp_of
from raflora.common.text.timestamps import DAY_SECONDS
from raflora.coordinator.server_config import MAX_CERTIFICATE_DAYS

MAX_WORKERS = 10_000  # per token
MAX_REVOKED_KEYS = 2 * MAX_WORKERS  # the most recently revoked keys that are remembered per site
_LOCK_FILE = "registry.lock"
_LOCK_SECONDS = 10.0  # timeout; the lock is normally held for milliseconds
_PRIVATE = 0o600


@dataclass(frozen=True)
class Token:
    """A site's latest join token. Issuing it invalidates all earlier tokens."""

    serial: str  # the serial number of its certificate, in hex
    workers: int  # the number of keys that it can enroll
    is_for_one_name: bool  # the client id is the site's name, not SITE.WORKER
    expires_at: float  # unix seconds
    keys: Mapping[str, str] = field(default_factory=dict)  # enrolled with this token: client ID -> key digest

    @property
    def is_used_up(self) -> bool:
        """Whether the token has enrolled its maximum number of workers."""
        return len(self.keys) >= self.workers


@dataclass(frozen=True)
class Organisation:
    """A registered site, with its join token and the keys of its workers."""

    name: str
    token: Token
    keys: Mapping[str, str] = field(default_factory=dict)  # authorized workers: client ID -> key digest
    is_revoked: bool = False
    # Revoked keys that no new token may enroll: key digest -> expiry of the entry, in Unix seconds.
    taken_back: Mapping[str, float] = field(default_factory=dict)

    @property
    def has_withdrawn(self) -> bool:
        """Whether the site was removed, leaving only its name and the digests of its revoked keys."""
        return self.is_revoked and not self.token.serial


@dataclass(frozen=True)
class Person:
    """An observer or an operator."""

    name: str
    role: Role
    key_digest: str
    is_revoked: bool = False


class Registry:
    """The registry files of one CA. Every method reads the disk; call the methods that write in a thread."""

    def __init__(self, folder: Path, now: Callable[[], float] = time.time) -> None:
        self._folder = folder
        self._now = now
        self._sites = _EntryFolder(folder / "sites", _site_of)
        self._people = _EntryFolder(folder / "people", _person_of)

    # ------------------------------------------------------------ queries

    def check(self, certificate: Certificate) -> None:
        """Raise Revoked or BadJoinToken unless the certificate's key is enrolled and not revoked."""
        subject = certificate.subject
        match subject.role:
            case Role.JOIN:
                self._check_token(certificate)
            case Role.WORKER:
                site = self._sites.read(subject.organisation)
                known = site.keys.get(subject.name) if site and not site.is_revoked else None
                _check_key(certificate, known, is_taken_back=site is not None and site.is_revoked)
            case Role.OBSERVER | Role.OPERATOR:
                person = self._people.read(subject.name)
                is_in = person is not None and not person.is_revoked and person.role is subject.role
                known = person.key_digest if person and is_in else None
                _check_key(certificate, known, is_taken_back=person is not None and person.is_revoked)
            case Role.COORDINATOR:
                _check_key(certificate, None)  # a server certificate is never valid for a caller

    def knows(self, client_id: str) -> bool:
        """Return whether a key is enrolled under this client ID and its site is not revoked."""
        site = self._sites.read(organisation_of(client_id))
        return site is not None and not site.is_revoked and client_id in site.keys

    def sites(self) -> list[Organisation]:
        """Return all sites, sorted by name."""
        return self._sites.all()

    def people(self) -> list[Person]:
        """Return all people, sorted by name."""
        return self._people.all()

    def site(self, name: str) -> Organisation | None:
        """Return the site with this name, or None if it was never added."""
        return self._sites.read(name)

    def person(self, name: str) -> Person | None:
        """Return the person with this name, or None if they were never added."""
        return self._people.read(name)

    # ------------------------------------------------------------ changes

    def add_site(self, name: str, token: Token, *, again: bool) -> Organisation:
        """Add a site with its join token. Raises ConfigError if it exists, unless it is revoked or `again` is set.

        Adding a revoked site does not restore any of its earlier keys.
        """
        check_site_name(name)
        with self._locked():
            known = self._sites.read(name)
            if known is not None and not known.is_revoked and not again:
                raise ConfigError(
                    f"site {name} already exists; --again replaces its token and keeps its workers, and "
                    f"`raflora site revoke {name} --folder FOLDER` revokes them"
                )
            keys = known.keys if known is not None and not known.is_revoked else {}
            site = Organisation(name, token, keys, taken_back=self._revoked_keys(known) if known is not None else {})
            self._sites.write(name, site)
            return site

    def add_person(self, person: Person, *, again: bool) -> None:
        """Register a person with exactly this key. Raises ConfigError if the name is taken, unless `again` is set.

        Adding the same person with the same key is a no-op.
        """
        with self._locked():
            if self._people.read(person.name) != person:
                self.check_is_new(person.name, again=again)
                self._people.write(person.name, person)

    def check_is_new(self, name: str, *, again: bool) -> None:
        """Raise ConfigError if a person with this name is registered, unless `again` is set."""
        check_name(name)
        known = self._people.read(name)
        if known is not None and not known.is_revoked and not again:
            raise ConfigError(f"{known.role} {known.name} already exists; --again replaces the old identity")

    def revoke_site(self, name: str) -> Organisation:
        """Revoke a site's token and the identities of all its workers. Raises ConfigError if the site is unknown."""
        with self._locked():
            known = self._sites.read(name)
            if known is None:
                raise ConfigError(f"site {name[:100]!r} is not known; `raflora site list --folder FOLDER` shows them")
            revoked = replace(known, is_revoked=True)
            self._sites.write(name, revoked)
            return revoked

    def remove_site(self, name: str) -> bool:
        """Revoke a site and erase its token and workers. Returns whether there was anything to erase."""
        with self._locked():
            known = self._sites.read(name)
            if known is None or known.has_withdrawn:
                return False
            nothing = Token(serial="", workers=0, is_for_one_name=False, expires_at=0.0)
            kept = self._revoked_keys(replace(known, is_revoked=True))
            self._sites.write(name, Organisation(name, nothing, is_revoked=True, taken_back=kept))
            return True

    def revoke_person(self, name: str) -> Person:
        """Revoke an observer's or operator's identity. Raises ConfigError if the name is unknown."""
        with self._locked():
            known = self._people.read(name)
            if known is None:
                raise ConfigError(f"{name[:100]!r} is not known; `raflora access list --folder FOLDER` shows all names")
            revoked = replace(known, is_revoked=True)
            self._people.write(name, revoked)
            return revoked

    def admit(self, token: Certificate, key_digest: str, worker: str) -> Subject:
        """Durably enroll a key with one use of a join token, and return the worker's subject.

        Enrolling the same key again is a no-op. Raises BadJoinToken, Revoked, IdentityConflict or InvalidRequest.
        """
        with self._locked():
            site = self._check_token(token)
            admitted = {key: client_id for client_id, key in site.token.keys.items()}
            if key_digest in admitted:
                return Subject(Role.WORKER, admitted[key_digest], site.name)
            if key_digest in site.taken_back:
                raise Revoked(
                    f"this worker's key was revoked together with site {site.name}; a new key is required, "
                    "which the worker generates automatically"
                )
            client_id = _client_id(site, worker)
            if site.token.is_used_up:
                raise BadJoinToken(
                    f"the join token of site {site.name} has already enrolled its {site.token.workers} worker(s); "
                    f"the operator can create a new one: raflora site add {site.name} --again --folder FOLDER"
                )
            if client_id in site.token.keys:
                raise IdentityConflict(
                    f"another worker of site {site.name} enrolled as {client_id} with this join token; "
                    "give every worker a unique name"
                )
            keys = {**site.token.keys, client_id: key_digest}
            self._sites.write(
                site.name,
                replace(site, token=replace(site.token, keys=keys), keys={**site.keys, client_id: key_digest}),
            )
            reach("token.used")
            return Subject(Role.WORKER, client_id, site.name)

    def _check_token(self, certificate: Certificate) -> Organisation:
        name = certificate.subject.organisation
        site = self._sites.read(name)
        if site is None:
            raise BadJoinToken(f"this join token is for site {name}, which this federation does not know")
        if site.is_revoked:
            raise Revoked(f"site {name} was revoked by the operator; a new join token is required")
        if site.token.serial != serial_of(certificate):
            raise BadJoinToken(f"this join token of site {name} was replaced by a newer one")
        return site

    def _revoked_keys(self, site: Organisation) -> Mapping[str, float]:
        """Return the site's revoked keys, each with the time by which all of its certificates will have expired."""
        now = self._now()
        found = {key: until for key, until in site.taken_back.items() if until > now}
        if site.is_revoked:
            until = now + MAX_CERTIFICATE_DAYS * DAY_SECONDS
            found |= dict.fromkeys([*site.keys.values(), *site.token.keys.values()], until)
        return dict(list(found.items())[-MAX_REVOKED_KEYS:])

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold the registry's exclusive lock, across all processes and threads. Raises TooBusy on timeout."""
        descriptor = os.open(self._folder / _LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _PRIVATE)
        try:
            _lock(descriptor)
            yield
        finally:
            os.close(descriptor)


def _lock(descriptor: int) -> None:
    gives_up_at = time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= gives_up_at:
                raise TooBusy("another process has locked the identity registry; try again in a minute") from None
            time.sleep(0.01)


class _EntryFolder[Entry: (Organisation, Person)]:
    """A folder of JSON entries, each cached until its file changes."""

    def __init__(self, folder: Path, parse: Callable[[dict[str, Any]], Entry]) -> None:
        self._folder = folder
        self._parse: Callable[[dict[str, Any]], Entry] = parse
        self._known: dict[str, tuple[FileStamp, Entry]] = {}

    def read(self, name: str) -> Entry | None:
        """Return an entry, or None if it does not exist.

        Fails closed: raises CorruptStore if the file is unreadable, or TooBusy if the failure is temporary.
        """
        if not is_name(name):
            return None
        path = self._path(name)
        try:
            mark = file_stamp_of(path)  # taken before reading, so that the next call picks up a concurrent change
            known = self._known.get(name)
            if known is None or known[0] != mark or mark == NO_FILE:
                entry: Entry = self._parse(json.loads(path.read_bytes()))
                known = self._known[name] = (mark, entry)
            return known[1]
        except FileNotFoundError:
            self._known.pop(name, None)
            return None
        except (OSError, ValueError, TypeError, KeyError) as error:
            if shortage := shortage_of(error):
                raise TooBusy(f"{path.name}: {shortage}; try again later") from None
            raise CorruptStore(f"{path}: cannot be read, so access is denied: {type(error).__name__}") from None

    def write(self, name: str, entry: Entry) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sweep_parts(self._folder)  # left by a crashed writer; the lock rules out a running one
        content = json.dumps(asdict(entry), indent=1).encode() + b"\n"
        write_durably(self._path(name), content, mode=_PRIVATE)

    def all(self) -> list[Entry]:
        entries = (self.read(path.stem) for path in sorted(self._folder.glob("*.json")))
        return [entry for entry in entries if entry is not None]

    def _path(self, name: str) -> Path:
        return self._folder / f"{name}.json"


def serial_of(certificate: Certificate) -> str:
    """Return the certificate's serial number in the format of `Token.serial`."""
    return f"{certificate.serial:x}"


def check_name(name: str) -> None:
    """Raise ConfigError unless this is a valid name for a person."""
    if not is_name(name):
        raise ConfigError(f"{name[:100]!r}: a name must have at most 100 letters, digits, dots and dashes")


def check_site_name(name: str) -> None:
    """Raise ConfigError unless this is a valid site name. Dots are reserved to separate site and worker in an ID."""
    if not is_name(name) or "." in name or len(name) > 50:
        raise ConfigError(f"site {name[:100]!r}: a name must have at most 50 letters, digits and dashes, and no dot")


def organisation_of(client_id: str) -> str:
    """Return the site name of a client ID that this registry issued."""
    return client_id.partition(".")[0]


def _client_id(site: Organisation, worker: str) -> str:
    if site.token.is_for_one_name:
        return site.name
    client_id = f"{site.name}.{worker}"
    if not is_name(worker) or not is_name(client_id):
        raise InvalidRequest(
            f"worker {worker[:100]!r}: site {site.name} has several workers, so each needs a name of at most 49 "
            "letters, digits, dots and dashes (`name` in its settings, or its host name)"
        )
    return client_id


def _check_key(certificate: Certificate, known: str | None, *, is_taken_back: bool = False) -> None:
    if known == certificate.key_digest:
        return
    if is_taken_back:
        raise Revoked(f"{certificate.subject}: the operator revoked this identity; a new one is required")
    raise Revoked(f"{certificate.subject}: this key is not enrolled under this name; a new join token is required")


def _site_of(fields: dict[str, Any]) -> Organisation:
    return Organisation(**{**fields, "token": Token(**fields["token"])})


def _person_of(fields: dict[str, Any]) -> Person:
    return Person(**{**fields, "role": Role(fields["role"])})
