"""The dashboard's HTTP responses: static files, the federation's state as JSON, and the adapter's download."""

import gzip
import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict
from functools import lru_cache, partial
from http import HTTPStatus
from mimetypes import guess_type
from os import SEEK_END
from pathlib import Path
from typing import IO, Any

from starlette.applications import Starlette
from starlette.datastructures import QueryParams
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Route

from raflora.cli.reports.data_text import data_text_of
from raflora.cli.web.access_check import AccessCheck, BrowserRequest, Verdict, host_of
from raflora.cli.web.adapters import ExportCache, ExportFailed
from raflora.cli.web.commands import CommandFlags
from raflora.cli.web.curves import json_number
from raflora.cli.web.follower import DashboardState
from raflora.cli.web.history import Total
from raflora.cli.web.overview import adapter_edition, build_overview
from raflora.v1 import status_pb2 as pb

_FILES = Path(__file__).with_name("page")
_REFUSALS = {
    Verdict.WRONG_NAME: (
        HTTPStatus.MISDIRECTED_REQUEST,
        "Unknown host name. Start `raflora web` with --url set to the URL that you entered.",
    ),
    Verdict.STRANGER: (HTTPStatus.FORBIDDEN, "Cross-origin requests are not allowed."),
    Verdict.LOG_IN: (
        HTTPStatus.UNAUTHORIZED,
        "Login required. Open the URL that `raflora web` printed at startup, which includes the login token.",
    ),
}
_GZIP_CODINGS = ("gzip", "x-gzip")
_WEIGHT = re.compile(r"\s*q\s*=\s*(0(?:\.\d*)?|1(?:\.0*)?)\s*")
_SENT_BYTES = 1 << 18
_MAX_CACHED = 8  # cached responses, shared by all browsers
_GZIP_LEVEL = 3  # this gzip level reduces a response to a fifth in a few milliseconds

Query = Mapping[str, str]


class Dashboard:
    """The dashboard's routes. Each version of a response is built once, for any number of browsers."""

    def __init__(
        self, board: DashboardState, adapters: ExportCache, flags: CommandFlags, *, url: str, token: str
    ) -> None:
        self._board = board
        self._adapters = adapters
        self._flags = flags
        self._access = AccessCheck(frozenset({host_of(url)}), token)
        self._is_secure = url.startswith("https:")  # to this server, or to a reverse proxy in front of it
        self._compressed = lru_cache(_MAX_CACHED)(self._compress)
        self._views: Mapping[str, Callable[[Query], str]] = {
            **{f"/{file.name}": partial(_static_file, file.name) for file in _FILES.iterdir()},
            "/": partial(_static_file, "index.html"),
            "/api/now": self._now,
            "/api/rounds": self._rounds,
            "/api/round": self._round,
            "/api/sites": self._sites,
            "/api/site": self._site,
            "/api/data": lambda _: _as_json(
                asdict(data_text_of(board.data)) if board.data and board.data.sites else {}
            ),
        }
        self.application = Starlette(
            routes=[
                *(Route(path, self._view) for path in self._views),
                Route("/api/adapter", self._describe_adapter),
                Route("/adapter.zip", self._download_adapter),
            ],
            middleware=[Middleware(BaseHTTPMiddleware, dispatch=self._admit)],
            exception_handlers={ExportFailed: self._export_failed},
        )

    async def _admit(self, request: Request, respond: RequestResponseEndpoint) -> Response:
        header = request.headers.get
        is_foreign = header("Sec-Fetch-Site") == "cross-site" and header("Sec-Fetch-Mode") != "navigate"
        fields = header("Host", ""), header("Origin", ""), header("Cookie", ""), request.query_params.get("token", "")
        match self._access.admit(BrowserRequest(*fields, is_foreign=is_foreign)):
            case Verdict.COME_IN:
                return await respond(request)
            case Verdict.TAKE_THE_COOKIE:
                secure = "; Secure" if self._is_secure else ""
                cookie = f"{self._access.cookie}={self._access.token}; Path=/; HttpOnly; SameSite=Lax{secure}"
                return RedirectResponse("/", HTTPStatus.SEE_OTHER, {"Set-Cookie": cookie})
            case refused:
                return _text(*_REFUSALS[refused])

    async def _view(self, request: Request) -> Response:
        path = request.scope["path"]
        is_state = path.startswith("/api/")
        edition = f"{self._board.past}-{self._board.version * is_state}"
        use_gzip = wants_gzip(",".join(request.headers.getlist("Accept-Encoding")))
        headers = {
            "Age": str(int(time.monotonic() - self._board.heard_at)),  # it grows while the body stays the same
            "ETag": f'"{edition}"' if use_gzip else f'"{edition}-plain"',
            "Vary": "Accept-Encoding",
        }
        if request.headers.get("If-None-Match") == headers["ETag"]:
            return Response(None, HTTPStatus.NOT_MODIFIED, headers)
        body = self._compressed(path, str(request.query_params), edition)
        headers |= {"Content-Encoding": "gzip"} if use_gzip else {}
        media_type = "application/json" if is_state else guess_type(path)[0] or "text/html"
        return Response(body if use_gzip else gzip.decompress(body), headers=headers, media_type=media_type)

    def _compress(self, path: str, query: str, _edition: str) -> bytes:
        return gzip.compress(self._views[path](QueryParams(query)).encode(), _GZIP_LEVEL)

    def _describe_adapter(self, request: Request) -> Response:
        best = request.query_params.get("best") == "1"
        status = self._board.status
        digest = "" if status is None else status.best.digest if best else status.adapter_digest
        if status is None or not digest or not status.last_round.round:
            return _text(HTTPStatus.NOT_FOUND, "No adapter is published yet.")
        export = self._adapters.export(digest, status.federation, best=best, edition=adapter_edition(status))
        body = {key: export.report[key] for key in ("round", "rank", "base_model", "warnings", "privacy")}
        body |= {"digest": export.digest, "name": export.name, "size": export.report["size_bytes"], "load": export.load}
        return JSONResponse(body | {"warnings": self._flags.added_to(body["warnings"])})

    def _download_adapter(self, request: Request) -> Response:
        query = request.query_params
        export = self._adapters.kept(query.get("digest", ""), best=query.get("best") == "1")
        if export is None:
            return _text(HTTPStatus.NOT_FOUND, "This download is no longer available. Reload the page.")
        if request.method == "HEAD":  # which must not cause an export
            return StreamingResponse((), headers=_attachment(export.name))
        name, archive = self._adapters.download(export)
        size = {"Content-Length": str(archive.seek(0, SEEK_END))}
        return StreamingResponse(_parts_of(archive), headers=_attachment(name) | size)

    def _export_failed(self, _: Request, error: Exception) -> Response:
        return _text(HTTPStatus.SERVICE_UNAVAILABLE, self._flags.added_to(str(error)))

    def _now(self, _: Query) -> str:
        board = self._board
        overview = None if board.status is None else self._flags.added_to(build_overview(board.status))
        return _as_json(
            {
                "past": board.past,
                "revision": board.history.revision,
                "newest": board.history.newest,
                "trouble": board.trouble,
                "glance": overview,
                "data_findings": len(board.data.findings) if board.data else 0,
            }
        )

    def _rounds(self, query: Query) -> str:
        return self._board.history.points_after(_number_in(query, "after"))

    def _round(self, query: Query) -> str:
        return _as_list(self._board.history.parts_of_round(_number_in(query, "number")))

    def _sites(self, _: Query) -> str:
        history = self._board.history
        return _as_list(_site(client, history.total_of(client.client_id)) for client in self._board.clients)

    def _site(self, query: Query) -> str:
        return _as_list(self._board.history.parts_of_client(query.get("id", "")))


def wants_gzip(accepted: str) -> bool:
    """Return whether an Accept-Encoding header prefers gzip (RFC 9110, section 12.5.3).

    A client that sends no such header may be a script that cannot decompress, so it gets an uncompressed response.
    """
    weights: dict[str, float] = {}
    for entry in accepted.lower().split(","):
        coding, has_weight, weight = entry.partition(";")
        found = _WEIGHT.fullmatch(weight)
        weights[coding.strip()] = float(found[1]) if found else float(not has_weight)  # a malformed weight counts as 0
    gzip_weight = max((weights[coding] for coding in _GZIP_CODINGS if coding in weights), default=weights.get("*", 0.0))
    return gzip_weight > 0 and gzip_weight >= weights.get("identity", 0.0)


def _static_file(name: str, _: Query) -> str:
    return (_FILES / name).read_text(encoding="utf-8")


def _text(status: HTTPStatus, message: str) -> Response:
    return PlainTextResponse(f"{message}\n", status)


def _attachment(name: str) -> dict[str, str]:
    return {"Content-Type": "application/zip", "Content-Disposition": f'attachment; filename="{name}"'}


def _parts_of(archive: IO[bytes]) -> Iterator[bytes]:
    with archive:
        archive.seek(0)
        yield from iter(partial(archive.read, _SENT_BYTES), b"")


def _as_json(content: Mapping[str, Any]) -> str:
    return json.dumps(content, separators=(",", ":"), allow_nan=False)


def _as_list(items: Iterable[Mapping[str, Any]]) -> str:
    """Serialize the items one at a time, because many small strings take less memory than as many dicts."""
    return f"[{','.join(map(_as_json, items))}]"


def _number_in(query: Query, name: str) -> int:
    text = query.get(name, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else 0


def _gain(client: pb.ClientSummary) -> dict[str, Any] | None:
    if not client.HasField("gain"):
        return None
    gain = client.gain
    shares = {name: json_number(getattr(gain, name)) for name in ("alone", "together", "home", "give_or_take")}
    return {**shares, "kept": gain.kept, "metric_name": gain.metric_name, "base": gain.further.get("base")}


def _site(client: pb.ClientSummary, total: Total | None) -> dict[str, Any]:
    return {
        "id": client.client_id,
        "organisation": client.organisation,
        "membership": "not heard yet" if client.unheard else client.membership,
        "rank": client.trained_rank or client.lora_rank,
        "max_rank": client.max_rank,
        "rank_reason": client.rank_reason,
        "examples": client.num_examples,
        "evaluates_only": client.evaluates_only,
        "device": client.device,
        "memory_bytes": client.memory_bytes,
        "quantization": client.quantization,
        "claimed_epsilon": json_number(client.claimed_epsilon),
        "claimed_delta": json_number(client.claimed_delta),
        "claimed_unit": client.claimed_unit,
        "gain": _gain(client),
        "speed": json_number(client.examples_per_second),
        "version": client.software_version,
        "silent_seconds": json_number(client.silent_seconds),
        "failure": client.last_failure,
        "download_bytes": client.slice_bytes + client.remainder_bytes,
        "upload_bytes": client.slice_bytes,
        **(asdict(total) if total else {}),
    }
