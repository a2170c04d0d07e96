"""An object store behind a local proxy that injects faults. The store is the one in RAFLORA_TEST_S3, or else moto.

RAFLORA_TEST_S3=http://KEY:SECRET@127.0.0.1:9000 must allow creating buckets, because each process uses its own.
"""

import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from http.client import HTTPConnection, HTTPSConnection
from socket import SHUT_RDWR
from typing import Any, Literal
from unittest.mock import patch
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import Request, urlopen
from uuid import uuid4

from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from obstore import sign
from obstore.store import S3Store
from werkzeug.serving import WSGIRequestHandler, make_server

_NAMED = urlsplit(os.environ.get("RAFLORA_TEST_S3", ""))
BUCKET = f"raflora-test-{uuid4().hex[:12]}"  # a real store may hold others
# With both set, obstore does not look for credentials elsewhere.
KEY = unquote(_NAMED.username or "made-up-key")
SECRET = unquote(_NAMED.password or "made-up-secret")
FULL = b"<Error><Code>XMinioStorageFull</Code><Message>no room</Message></Error>"
REFUSED = b"<Error><Code>SignatureDoesNotMatch</Code><AWSAccessKeyId>made-up-key</AWSAccessKeyId></Error>"
_OF_ONE_CONNECTION = ("connection", "transfer-encoding", "keep-alive")
KEPT = b"<Error>%b<Code>AccessDenied</Code><Message>Access Denied</Message></Error>"


class Quiet(WSGIRequestHandler):
    """Writes no line for each request."""

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        pass


class Shelf:
    """The proxy server. `fault` sees each request first, and may block or return the fault to inject."""

    def __init__(self) -> None:
        self.fault: Callable[[str, str], str] = lambda _method, _path: ""  # "", "full", "refused", "kept" or "gone"
        self.requests: list[tuple[str, str]] = []
        self._store = _Named(_NAMED) if _NAMED.hostname else DomainDispatcherApplication(create_backend_app)
        self._server = make_server("127.0.0.1", 0, self._answer, threaded=True, request_handler=Quiet)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        self.endpoint = f"http://127.0.0.1:{self._server.server_port}"

    def objects(self, prefix: str = "") -> list[str]:
        """The names of all objects."""
        return [found["path"] for page in S3Store(BUCKET, prefix=prefix).list() for found in page]

    def close(self) -> None:
        """Stop the server."""
        self._server.shutdown()
        self._server.server_close()

    def _answer(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        request = (environ["REQUEST_METHOD"], environ["PATH_INFO"])
        self.requests.append(request)
        match self.fault(*request):
            case "full":
                start_response("507 Insufficient Storage", [("Content-Type", "application/xml")])
                return [FULL]
            case "refused":
                start_response("403 Forbidden", [("Content-Type", "application/xml")])
                return [REFUSED]
            case "kept":  # S3's response to a delete that the policy does not allow
                start_response("200 OK", [("Content-Type", "application/xml")])
                asked = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
                kept = [KEPT % key for key in re.findall(rb"<Key>.*?</Key>", asked)]
                return [b"<DeleteResult>", *kept, b"</DeleteResult>"]
            case "gone":
                environ["werkzeug.socket"].shutdown(SHUT_RDWR)  # the request is executed, but the response is lost
        return self._store(environ, start_response)


class _Named:
    """Forwards to a real store. The Host header is kept, so that signatures made for the proxy stay valid."""

    def __init__(self, url: SplitResult) -> None:
        self._url = url

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        """Forward one request and return its response."""
        connect = HTTPSConnection if self._url.scheme == "https" else HTTPConnection
        content = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        headers = {name[5:].replace("_", "-"): value for name, value in environ.items() if name.startswith("HTTP_")}
        if content or environ["REQUEST_METHOD"] in ("PUT", "POST"):
            headers |= {"Content-Length": str(len(content)), "Content-Type": environ.get("CONTENT_TYPE") or ""}
        assert self._url.hostname
        with closing(connect(self._url.hostname, self._url.port, timeout=60)) as connection:
            connection.request(environ["REQUEST_METHOD"], environ["REQUEST_URI"], content or None, headers)
            answer = connection.getresponse()
            found = [(name, value) for name, value in answer.getheaders() if name.lower() not in _OF_ONE_CONNECTION]
            start_response(f"{answer.status} {answer.reason}", found)
            return [answer.read()]


@contextmanager
def object_store() -> Iterator[Shelf]:
    """Run a server with an empty bucket, and set the environment so that this process and its children use it."""
    shelf = Shelf()
    found = {"AWS_ENDPOINT_URL": shelf.endpoint, "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
    with patch.dict(os.environ, {**found, "AWS_REGION": "us-east-1", "AWS_ALLOW_HTTP": "true"}):
        _bucket("PUT")
        try:
            yield shelf
        finally:
            shelf.fault = lambda _method, _path: ""
            S3Store(BUCKET).delete(shelf.objects())
            _bucket("DELETE")
            shelf.close()


def _bucket(method: Literal["PUT", "DELETE"]) -> None:
    """Create or delete the test bucket."""
    address = sign(S3Store(BUCKET), method, "", timedelta(minutes=1))
    urlopen(Request(address, method=method)).close()  # noqa: S310 - our own server
