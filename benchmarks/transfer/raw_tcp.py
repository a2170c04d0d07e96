"""The transfer baseline: the same bytes over a raw TCP connection to a separate process, without gRPC or raflora.

The sender uses sendfile, and the receiver reads into one buffer with recv_into. If the bytes are kept, the receiver
hashes (SHA-256) and writes each piece, and then renames the file. For an upload, it syncs the file before the rename
and the folder after it. `python -m benchmarks.transfer.raw_tcp FOLDER` serves one folder.
"""

import hashlib
import json
import os
import socket
import sys
import threading
from pathlib import Path

from benchmarks.common.processes import Program

_PIECE_BYTES = 1 << 20
_SECONDS = 300.0  # the timeout of each step


class RawServer(Program):
    """The server process of the baseline."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        super().__init__((sys.executable, "-m", "benchmarks.transfer.raw_tcp", str(folder)), folder / "log")
        self._port = self.hear(_SECONDS)["port"]

    def put(self, path: Path) -> None:
        """Upload the file and wait until it is durable on the server."""
        with self._connected(path.stat().st_size) as line, path.open("rb") as file:
            line.sendfile(file)
            digest = line.recv(64, socket.MSG_WAITALL)
            assert len(digest) == 64, "the server ended early"

    def get(self, size_bytes: int, target: Path | None) -> None:
        """Download the served file, and either hash and store it or discard it."""
        with self._connected(0) as line:
            take(line, size_bytes, target, is_durable=False)

    def _connected(self, sends_bytes: int) -> socket.socket:
        line = socket.create_connection(("127.0.0.1", self._port), timeout=_SECONDS)
        line.sendall(sends_bytes.to_bytes(8))
        return line


def take(line: socket.socket, size_bytes: int, target: Path | None, *, is_durable: bool) -> str:
    """Receive this many bytes. Return their digest if they are written to a file."""
    buffer = memoryview(bytearray(_PIECE_BYTES))
    if target is None:
        left = size_bytes
        while left:
            left -= _some(line, buffer, left)
        return "-" * 64
    part = target.with_suffix(".part")
    found = hashlib.sha256()
    with part.open("wb", buffering=0) as file:
        left = size_bytes
        while left:
            taken = buffer[: _some(line, buffer, left)]
            found.update(taken)
            file.write(taken)
            left -= len(taken)
        if is_durable:
            os.fsync(file.fileno())
    os.replace(part, target)
    if is_durable:
        folder = os.open(target.parent, os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)
    return found.hexdigest()


def _some(line: socket.socket, buffer: memoryview, left: int) -> int:
    taken = line.recv_into(buffer[: min(left, len(buffer))], 0, socket.MSG_WAITALL)
    if not taken:
        raise ConnectionError("the sender ended early")
    return taken


def serve(folder: Path) -> None:
    """Serve connections one at a time until killed. Each starts with the upload size, or with 0 for a download."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        print(json.dumps({"port": listening.getsockname()[1]}), flush=True)
        # The server exits with its parent process.
        threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
        while True:
            line, _ = listening.accept()
            line.settimeout(_SECONDS)
            with line:
                if size_bytes := int.from_bytes(line.recv(8, socket.MSG_WAITALL)):
                    line.sendall(take(line, size_bytes, folder / "received", is_durable=True).encode())
                else:
                    with (folder / "served").open("rb") as file:
                        line.sendfile(file)


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
