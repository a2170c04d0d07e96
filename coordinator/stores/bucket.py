"""Bytes in an object store: `PREFIX/DIGEST/COPY/00000-00003`, chunks that are created once and never written again.

A copy is there when all its chunks are. Every time that bytes are sent they are a new copy with a name of its own, and
what is deleted are objects by their names: so a coordinator that wrongly believes to be the first cannot delete what
another one has stored since.
"""

import math
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from uuid import uuid4

import structlog

from raflora.common.errors import ConfigError, CorruptStore, StoreAway
from raflora.coordinator.stores.signing import Signer

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Store

CHUNK_BYTES = 8 << 20  # held in memory by each transfer; at 140 kB/s one comes through within a request's time
REQUEST_SECONDS = 60.0
SLOW_SECONDS = 10.0  # from then on the status says so
REST_SECONDS = 2.0  # after a failure to reach it nobody asks: or every thread would wait for a store that is gone
_CONNECT_SECONDS = 5.0
_RETRIES = 2  # by obstore; those who wait for the store try again by themselves
_OBJECT = re.compile(r"(?P<digest>[0-9a-f]{64})/[0-9a-f]{32}/\d{5}-(?P<count>\d{5})")
_CODE = re.compile(r"(?:<Code>|\(code: )(\w{1,64})")  # the second where one of several objects is not deleted
_REFUSED = re.compile("Denied|Signature|AccessKey|Token")  # obstore does not tell when it lists or deletes
_UNREACHED = (
    "cannot be reached or is too slow: look at it, at the network, at AWS_ENDPOINT_URL (without TLS it needs "
    "AWS_ALLOW_HTTP=true, too) and at AWS_ACCESS_KEY_ID (without it the machine's role is asked for keys)"
)

T = TypeVar("T")

log = structlog.get_logger()


class Bucket:
    """One prefix of a bucket. Blocking, and safe to call from several threads.

    Whatever keeps the store from answering is a StoreAway: it may be back the next time.
    """

    def __init__(self, url: str, *, logs: bool = True, is_patient: bool = True) -> None:
        """Of a command that tells its errors itself, `logs` is False; who is not patient asks once, and briefly."""
        self.url = url
        self.trouble = ""  # why the store did not do what it was asked last, and what to do about it
        self._logs = logs
        self._is_patient = is_patient
        self._rests_until = 0.0
        self._asked_at: dict[int, float] = {}  # by thread: since when it waits for an answer

    def __reduce__(self) -> tuple[type["Bucket"], tuple[str]]:
        """A helper process connects by itself."""
        return Bucket, (self.url,)

    @cached_property
    def _store(self) -> "S3Store":
        try:
            import botocore  # noqa: F401, PLC0415 - both are an extra, and nobody else is to wait for them
            from obstore.store import S3Store  # noqa: PLC0415
        except ImportError:
            raise ConfigError('store.blobs needs more: pip install "raflora[store]"') from None
        name, _, prefix = self.url.removeprefix("s3://").partition("/")
        # Credentials, region and endpoint come from the environment, which obstore reads itself.
        seconds, retries = (REQUEST_SECONDS, _RETRIES) if self._is_patient else (SLOW_SECONDS, 0)
        bounds = {"timeout": f"{seconds:g}s", "connect_timeout": f"{_CONNECT_SECONDS:g}s"}
        return S3Store(name, prefix=prefix, config=bounds, retry_config={"max_retries": retries})  # type: ignore[arg-type]

    @cached_property
    def signer(self) -> Signer:
        """Gives its objects to others."""
        return Signer(self._store)

    @property
    def delay(self) -> str:
        """That it takes long to answer, before the time for it is over."""
        waited = time.monotonic() - min(list(self._asked_at.values()), default=math.inf)
        if waited < SLOW_SECONDS:
            return ""
        return f"the object store {self.url} has not answered for {waited:.0f} s: look at it and at the network"

    def connect(self) -> None:
        """Raises ConfigError if there can be no connection, whatever the store says."""
        _ = self._store

    def create(self, name: str, content: bytes) -> bool:
        """Whether there was no such object; then it has this content."""
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

        def put() -> bool:
            try:
                self._store.put(name, content, mode="create", use_multipart=False)
            except AlreadyExistsError:
                return False
            return True

        return self._ask(put)

    def read(self, name: str, *, most_bytes: int | None = None) -> bytes:
        """An object's bytes, or its first ones; none if it is not there."""
        options: GetOptions = {} if most_bytes is None else {"range": (0, most_bytes)}

        def get() -> bytes:
            try:
                return bytes(self._store.get(name, options=options).bytes())
            except FileNotFoundError as error:
                if _code_in(error) == "NoSuchBucket":
                    raise
                return b""

        return self._ask(get)

    def send(self, path: Path, digest: str, names: Sequence[str]) -> None:
        """Stores a file's bytes under names from `new_copy`. Raises CorruptStore if they are not of this digest."""
        read = sha256()
        with path.open("rb") as file:
            for name in names:
                chunk = file.read(CHUNK_BYTES)
                read.update(chunk)
                if name == names[-1] and read.hexdigest() != digest:
                    raise CorruptStore(f"blob {path}: its bytes changed on disk before they were stored elsewhere")
                self.create(name, chunk)  # it is there already if an answer was lost: the name is ours alone

    def objects(self, digest: str = "") -> dict[str, set[str]]:
        """The names of all objects, or of one blob's, by digest."""
        found = defaultdict(set)
        for name in self._ask(lambda: [each["path"] for page in self._store.list(digest or None) for each in page]):
            if match := _OBJECT.fullmatch(name):
                found[match["digest"]].add(name)
        return found

    def delete(self, names: Iterable[str]) -> None:
        """Forgets objects; does nothing about those that are not there."""
        self._ask(lambda: self._store.delete(sorted(names)))

    def _ask(self, request: Callable[[], T]) -> T:
        from obstore.exceptions import BaseError  # noqa: PLC0415

        if time.monotonic() < self._rests_until:
            raise StoreAway(self.trouble)
        self._asked_at[threading.get_ident()] = time.monotonic()
        try:
            answer = request()
        except (BaseError, OSError) as error:
            meaning = _meaning_of(error)
            trouble = f"the object store {self.url} {meaning}; nothing is lost, and it goes on once that is mended"
            if self._logs and trouble != self.trouble:
                log.error("the object store does not do what it should", why=trouble)
            self.trouble = trouble
            if meaning == _UNREACHED:
                self._rests_until = time.monotonic() + REST_SECONDS
            raise StoreAway(trouble) from None  # what obstore says may name keys
        finally:
            del self._asked_at[threading.get_ident()]
        if self.trouble and self._logs:
            log.info("the object store is back", store=self.url)
        self.trouble, self._rests_until = "", 0.0  # an answer may come while it rests
        return answer


def new_copy(digest: str, size_bytes: int) -> list[str]:
    """Names for the chunks of another copy of so many bytes."""
    copy, count = uuid4().hex, max(1, -(-size_bytes // CHUNK_BYTES))
    return [f"{digest}/{copy}/{index:05d}-{count:05d}" for index in range(count)]


def whole_copies(names: Iterable[str]) -> list[list[str]]:
    """The copies of which every chunk is there, each in its order."""
    copies = defaultdict(list)
    for name in sorted(names):
        copies[name.rpartition("/")[0]].append(name)
    return [copy for copy in copies.values() if len(copy) == int(copy[0].rpartition("-")[2])]


def _meaning_of(error: Exception) -> str:
    """What happened, and what to do about it."""
    from obstore.exceptions import PermissionDeniedError, UnauthenticatedError  # noqa: PLC0415

    code = _code_in(error)
    if code == "NoSuchBucket":
        return "is not there: make the bucket"
    if isinstance(error, PermissionDeniedError | UnauthenticatedError) or _REFUSED.search(code):
        # Who may not list all buckets is refused a missing one, too.
        keys = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which are read at the start"
        return f"refuses the coordinator ({code or 'no reason'}): see its policy, its name, and {keys}"
    if re.search("Full|Quota|Insufficient", code):
        return f"is full ({code}): make room there"
    if code:
        return f"answers {code}: look at its own log"
    return _UNREACHED


def _code_in(error: Exception) -> str:
    found = _CODE.search(str(error))
    return found[1] if found else ""
