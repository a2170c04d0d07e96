"""Blobs in an object store, as write-once chunks named `PREFIX/DIGEST/COPY/00000-00003`.

A copy is complete when all of its chunks exist. Every upload creates a new copy with a unique name, and objects are
deleted by their full names. A coordinator that wrongly believes it is still the leader therefore cannot delete what
its successor has stored.
"""

import math
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

import structlog

from raflora.common.errors import ConfigError, CorruptStore, StoreAway
from raflora.common.settings import store_environment
from raflora.coordinator.stores.object_store.signing import NO_ROLE, Signer, WebIdentity

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Store

CHUNK_BYTES = 8 << 20  # held in memory by each transfer; at 140 kB/s, one chunk fits within the request timeout
REQUEST_SECONDS = 60.0
SLOW_SECONDS = 10.0  # a request that takes longer is reported in the status
REST_SECONDS = 2.0  # fail fast for this long after a connection failure, so that threads do not all block on the store
_CONNECT_SECONDS = 5.0
_RETRIES = 2  # retries within obstore; callers also retry
_OBJECT = re.compile(r"(?P<digest>[0-9a-f]{64})/[0-9a-f]{32}/\d{5}-(?P<count>\d{5})")
_CODE = re.compile(r"(?:<Code>|\(code: )(\w{1,64})")  # the second form appears when a bulk delete partly fails
_REFUSED = re.compile("Denied|Signature|AccessKey|Token")  # obstore raises no permission error for list and delete
# Amazon's redirect to another region has no Location header, and obstore then drops its error code.
_WRONG_REGION = re.compile("redirect without LOCATION|PermanentRedirect|AuthorizationHeaderMalformed|IllegalLocation")
_UNREACHABLE = (
    "cannot be reached or is too slow: check the store, the network, AWS_ENDPOINT_URL (without TLS, also set "
    "AWS_ALLOW_HTTP=true) and AWS_ACCESS_KEY_ID (if unset, the instance role's credentials are used)"
)


log = structlog.get_logger()


class Bucket:
    """One prefix of a bucket. The methods are blocking and thread-safe.

    Any failed request raises StoreAway, since the store may be available again on the next attempt.
    """

    def __init__(self, url: str, *, logs: bool = True, is_patient: bool = True) -> None:
        """Pass `logs=False` if the caller reports errors, and `is_patient=False` for a short timeout and no retries."""
        self.url = url
        self.last_error = ""  # why the last request failed, and how to fix it
        self._logs = logs
        self._is_patient = is_patient
        self._fail_fast_until = 0.0
        self._requested_at: dict[int, float] = {}  # thread -> start time of its pending request

    def __reduce__(self) -> tuple[type[Bucket], tuple[str]]:
        """Pickle only the URL, so that a helper process opens its own connection."""
        return Bucket, (self.url,)

    @cached_property
    def _store(self) -> S3Store:
        try:
            import botocore  # noqa: F401, PLC0415 - both are optional and slow to import
            from obstore.store import S3Store  # noqa: PLC0415
        except ImportError:
            raise ConfigError('store.blobs needs the `store` extra: pip install "raflora[store]"') from None
        name, _, prefix = self.url.removeprefix("s3://").partition("/")
        # Credentials, region and endpoint come from the environment, which obstore reads itself.
        seconds, retries = (REQUEST_SECONDS, _RETRIES) if self._is_patient else (SLOW_SECONDS, 0)
        bounds = {"timeout": f"{seconds:g}s", "connect_timeout": f"{_CONNECT_SECONDS:g}s"}
        environment = store_environment()
        return S3Store(
            name,
            prefix=prefix,
            config=bounds,  # type: ignore[arg-type]
            retry_config={"max_retries": retries},
            credential_provider=WebIdentity(environment) if environment.uses_web_identity else None,
        )

    @cached_property
    def signer(self) -> Signer:
        """The signer that creates presigned URLs for this bucket."""
        return Signer(self._store)

    @property
    def delay(self) -> str:
        """A warning if a pending request is slow but has not timed out yet, or an empty string."""
        waited = time.monotonic() - min(list(self._requested_at.values()), default=math.inf)
        if waited < SLOW_SECONDS:
            return ""
        return f"the object store {self.url} has not answered for {waited:.0f} s: check the store and the network"

    def connect(self) -> None:
        """Create the client without contacting the store. Raises ConfigError if that is not possible."""
        _ = self._store

    def create(self, name: str, content: bytes, *, is_unique: bool = False) -> bool:
        """Create an object unless it exists, and return whether it was created.

        With `is_unique`, only an earlier attempt of this call can have created the object, so the sizes must match.
        """
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

        def put() -> bool:
            try:
                self._store.put(name, content, mode="create", use_multipart=False)
            except AlreadyExistsError:
                # obstore also raises this for status 409, which means that nothing was written.
                size_bytes = self._size_of(name)
                if size_bytes is None or (is_unique and size_bytes != len(content)):
                    raise
                return False
            return True

        return self._request(put)

    def exists(self, name: str) -> bool:
        """Return whether an object exists."""
        return self._request(lambda: self._size_of(name)) is not None

    def check_write_once(self, name: str, content: bytes) -> None:
        """Create an existing object again with its own content. Raises ConfigError if the store allows that."""
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

        def overwrites() -> bool:
            with suppress(AlreadyExistsError):
                for _ in range(2):  # the first write also succeeds if the object has just been deleted
                    self._store.put(name, content, mode="create", use_multipart=False)
                return True
            return False

        if self._request(overwrites):
            raise ConfigError(
                f"store.blobs: {self.url} ignores If-None-Match and overwrites existing objects, so another federation "
                "could delete these adapters and a site could replace a validated update; use an object store that "
                "supports conditional writes"
            )

    def read(self, name: str, *, most_bytes: int | None = None) -> bytes:
        """Return an object's content, or its first `most_bytes` bytes. The result is empty if the object is missing."""
        options: GetOptions = {} if most_bytes is None else {"range": (0, most_bytes)}

        def get() -> bytes:
            try:
                return bytes(self._store.get(name, options=options).bytes())
            except FileNotFoundError as error:
                if _code_in(error) == "NoSuchBucket":
                    raise
                return b""

        return self._request(get)

    def send(self, path: Path, digest: str, names: Sequence[str]) -> None:
        """Upload a file under the names from `new_copy`. Raises CorruptStore if the file does not match the digest."""
        read = sha256()
        with path.open("rb") as file:
            for name in names:
                chunk = file.read(CHUNK_BYTES)
                read.update(chunk)
                if name == names[-1] and read.hexdigest() != digest:
                    raise CorruptStore(f"blob {path}: its bytes changed on disk before the upload to the object store")
                self.create(name, chunk, is_unique=True)

    def objects(self, digest: str = "") -> dict[str, set[str]]:
        """Return the object names of all blobs, or of one blob, grouped by digest."""
        found = defaultdict(set)
        for name in self._request(lambda: [each["path"] for page in self._store.list(digest or None) for each in page]):
            if match := _OBJECT.fullmatch(name):
                found[match["digest"]].add(name)
        return found

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring those that do not exist."""
        self._request(lambda: self._store.delete(sorted(names)))

    def _size_of(self, name: str) -> int | None:
        """Return an object's size, or None if it is missing. Ceph may deny a HEAD request for a missing key."""
        listed = self._store.list_with_delimiter(name.rpartition("/")[0] or None)["objects"]
        return next((each["size"] for each in listed if each["path"] == name), None)

    def _request[T](self, request: Callable[[], T]) -> T:
        from obstore.exceptions import BaseError  # noqa: PLC0415

        if time.monotonic() < self._fail_fast_until:
            raise StoreAway(self.last_error)
        self._requested_at[threading.get_ident()] = time.monotonic()
        try:
            answer = request()
        except (BaseError, OSError) as error:
            meaning = _describe_error(error)
            last_error = f"the object store {self.url} {meaning}; nothing is lost, and work resumes once this is fixed"
            if self._logs and last_error != self.last_error:
                log.error("the object store does not do what it should", why=last_error)
            self.last_error = last_error
            if meaning == _UNREACHABLE:
                self._fail_fast_until = time.monotonic() + REST_SECONDS
            raise StoreAway(last_error) from None  # obstore's message may contain credentials
        finally:
            del self._requested_at[threading.get_ident()]
        if self.last_error and self._logs:
            log.info("the object store is back", store=self.url)
        self.last_error = ""
        self._fail_fast_until = 0.0  # a pending request may succeed during the fail-fast period
        return answer


def new_copy(digest: str, size_bytes: int) -> list[str]:
    """Return unique chunk names for a new copy of a blob of this size."""
    copy = uuid4().hex
    count = max(1, -(-size_bytes // CHUNK_BYTES))
    return [f"{digest}/{copy}/{index:05d}-{count:05d}" for index in range(count)]


def complete_copies(names: Iterable[str]) -> list[list[str]]:
    """Return the copies that have all their chunks, each as an ordered list of names."""
    copies = defaultdict(list)
    for name in sorted(names):
        copies[name.rpartition("/")[0]].append(name)
    return [copy for copy in copies.values() if len(copy) == int(copy[0].rpartition("-")[2])]


def _describe_error(error: Exception) -> str:
    """Describe an error and how to fix it."""
    from obstore.exceptions import PermissionDeniedError, UnauthenticatedError  # noqa: PLC0415

    code = _code_in(error)
    if code == "NoSuchBucket":
        return "does not exist: create the bucket"
    if _WRONG_REGION.search(str(error)):
        return "is in another region: set AWS_REGION to the bucket's region and restart the coordinator"
    if code == "RequestTimeTooSkewed":
        return f"refuses the coordinator ({code}): this machine's clock differs from the store's; synchronize it (NTP)"
    if NO_ROLE in str(error):
        return f"cannot be used, because {NO_ROLE}: check AWS_WEB_IDENTITY_TOKEN_FILE and the role's trust policy"
    if isinstance(error, PermissionDeniedError | UnauthenticatedError) or _REFUSED.search(code):
        # Without permission to list all buckets, a missing bucket is also reported as access denied.
        keys = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, which are read at startup"
        return f"refuses the coordinator ({code or 'no reason'}): check its policy, its name, and {keys}"
    if re.search("Full|Quota|Insufficient", code):
        return f"is full ({code}): free up space there"
    if code:
        return f"returned {code}: check its log"
    return _UNREACHABLE


def _code_in(error: Exception) -> str:
    found = _CODE.search(str(error))
    return found[1] if found else ""
