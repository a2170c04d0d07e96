"""The dashboard's HTTP responses: static files, and the federation's state as JSON."""

import gzip
import json
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path
from threading import Lock
from typing import Any

from raflora.cli.reports.data_text import data_text_of
from raflora.cli.web.history import Total
from raflora.cli.web.numbers import json_number
from raflora.cli.web.overview import build_overview
from raflora.cli.web.state import DashboardState
from raflora.v1 import status_pb2 as pb

_FILES = Path(__file__).with_name("page")
_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_JSON = "application/json"
_MAX_CACHED = 8  # cached responses, shared by all browsers
_GZIP_LEVEL = 3  # this gzip level reduces a response to a fifth in a few milliseconds

Query = Mapping[str, str]


@dataclass(frozen=True)
class CachedResponse:
    """A compressed response body and its version, which is used as the ETag."""

    content_type: str
    body: bytes  # gzip
    edition: str


class ResponseCache:
    """A response cache that builds each version of a response once, for any number of browsers."""

    def __init__(self, board: DashboardState) -> None:
        self._board = board
        self._lock = Lock()
        self._cache: OrderedDict[tuple[str, str], CachedResponse] = OrderedDict()
        self._files = {f"/{path.name}": _static_response(path) for path in _FILES.iterdir() if path.suffix in _TYPES}
        self._files["/"] = self._files["/index.html"]
        self._routes: Mapping[str, Callable[[Query], str]] = {
            "/api/now": lambda _: self._now(),
            "/api/rounds": self._rounds,
            "/api/round": self._round,
            "/api/sites": lambda _: self._sites(),
            "/api/site": self._site,
            "/api/data": lambda _: _as_json(
                asdict(data_text_of(board.data)) if board.data and board.data.sites else {}
            ),
        }

    def edition(self, path: str) -> str:
        """Return the current version of the response for a path, or an empty string if the path is unknown."""
        if path in self._files:
            return self._files[path].edition
        return f"{self._board.past}-{self._board.version}" if path in self._routes else ""

    def answer(self, path: str, query: Query) -> CachedResponse:
        """Return the current response for a known path."""
        if path in self._files:
            return self._files[path]
        key = (path, json.dumps(query, sort_keys=True))
        edition = self.edition(path)
        with self._lock:
            cached = self._cache.get(key)
            if cached is None or cached.edition != edition:
                cached = self._build(path, query, edition)
                self._cache[key] = cached
            self._cache.move_to_end(key)
            while len(self._cache) > _MAX_CACHED:
                self._cache.popitem(last=False)
            return cached

    def _build(self, path: str, query: Query, edition: str) -> CachedResponse:
        body = self._routes[path](query)
        return CachedResponse(_JSON, gzip.compress(body.encode(), _GZIP_LEVEL), edition)

    def _now(self) -> str:
        board = self._board
        overview = None if board.status is None else build_overview(board.status, board.history.recent_seconds())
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

    def _sites(self) -> str:
        history = self._board.history
        return _as_list(_site(client, history.total_of(client.client_id)) for client in self._board.clients)

    def _site(self, query: Query) -> str:
        return _as_list(self._board.history.parts_of_client(query.get("id", "")))


def _as_json(content: Mapping[str, Any]) -> str:
    return json.dumps(content, separators=(",", ":"), allow_nan=False)


def _as_list(items: Iterable[Mapping[str, Any]]) -> str:
    """Serialize the items one at a time, because many small strings take less memory than as many dicts."""
    return f"[{','.join(map(_as_json, items))}]"


def _static_response(file: Path) -> CachedResponse:
    content = file.read_bytes()
    return CachedResponse(_TYPES[file.suffix], gzip.compress(content), sha256(content).hexdigest()[:16])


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
