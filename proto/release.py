"""Records the released wire format in raflora/v1/released.binpb.

tests/test_wire.py checks the .proto files against that file. Run `python proto/release.py` when you release a version,
never to silence the test.
"""

import os
import subprocess
import sys

from generate import PROTO, TOOLS, install_generator

RELEASED = PROTO / "raflora/v1/released.binpb"


def release() -> None:
    """Write the descriptor set of all .proto files."""
    install_generator()
    files = sorted(str(path.relative_to(PROTO)) for path in PROTO.glob("raflora/v1/*.proto"))
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}"]
    environment = {**os.environ, "PYTHONPATH": str(TOOLS)}
    subprocess.run([*command, f"--descriptor_set_out={RELEASED}", *files], check=True, cwd=PROTO, env=environment)


if __name__ == "__main__":
    release()
