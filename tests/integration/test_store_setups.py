"""Direct uploads and errors with a web identity, encryption by header, Ceph, a wrong region or a wrong clock."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
from object_store import BUCKET, Shelf, object_store

from raflora.common.errors import StoreAway, TooBusy
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.delivery import Delivery

URL = f"s3://{BUCKET}/digits"
UPDATE = b"an update"
DIGEST = "0" * 64


@pytest.fixture
def shelf() -> Iterator[Shelf]:
    with object_store() as shelf:
        yield shelf


def upload(delivery: Delivery) -> str:
    [address] = delivery.addresses(0)
    headers = {"If-None-Match": "*", "Content-Type": "application/octet-stream"}
    urlopen(Request(address, UPDATE, headers, method="PUT")).close()  # noqa: S310 - our own server
    return address


def test_a_role_by_web_identity_signs_uploads(shelf: Shelf, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as environment:
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            environment.delenv(name)
        environment.setenv("AWS_EC2_METADATA_DISABLED", "true")
        environment.setenv("AWS_METADATA_ENDPOINT", shelf.endpoint)
        environment.setenv("AWS_ENDPOINT_URL_STS", shelf.endpoint)
        environment.setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/coordinator")
        environment.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
        with pytest.raises(StoreAway, match="AWS_WEB_IDENTITY_TOKEN_FILE"):
            Bucket(URL).exists("anything")
        (tmp_path / "token").write_text("made-up-token")
        delivery = Delivery(Bucket(URL), DIGEST, len(UPDATE))
        assert "X-Amz-Security-Token=" in upload(delivery)
        assert delivery.read(0) == UPDATE
        assert shelf.requests.count(("POST", "/")) == 1, "the role is assumed once"


@pytest.mark.usefixtures("shelf")
def test_no_upload_bypasses_encryption_by_header(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "AES256")
    with pytest.raises(TooBusy, match="bucket's default"):
        Delivery(Bucket(URL), DIGEST, len(UPDATE)).addresses(0)


def test_a_piece_that_has_not_arrived_is_not_requested(shelf: Shelf) -> None:
    bucket = Bucket(URL)
    delivery = Delivery(bucket, DIGEST, len(UPDATE))
    shelf.fault = lambda _, path: "refused" if path.endswith(delivery.names[0]) else ""
    assert (delivery.read(0), bucket.last_error) == (b"", "")
    shelf.fault = lambda *_: ""
    upload(delivery)
    assert delivery.read(0) == UPDATE


@pytest.mark.parametrize(
    ("status", "code", "advice"),
    [
        ("301 Moved Permanently", "PermanentRedirect", "AWS_REGION"),
        ("400 Bad Request", "AuthorizationHeaderMalformed", "AWS_REGION"),
        ("403 Forbidden", "RequestTimeTooSkewed", "clock"),
    ],
)
def test_the_advice_names_the_cause(shelf: Shelf, status: str, code: str, advice: str) -> None:
    def answer(_: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        start_response(status, [("Content-Type", "application/xml")])
        return [f"<Error><Code>{code}</Code></Error>".encode()]

    with pytest.MonkeyPatch.context() as server:
        server.setattr(shelf, "_store", answer)
        for request in (lambda: Bucket(URL).create("name", UPDATE), lambda: Bucket(URL).objects()):
            with pytest.raises(StoreAway, match=advice):
                request()
