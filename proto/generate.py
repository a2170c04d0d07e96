"""Regenerates the committed protobuf code: python proto/generate.py [OUT].

With `--descriptors FILE` it writes a descriptor set with comments instead, for the gRPC reference.

The generator is the oldest supported version and is installed in a folder of its own. Its code runs with every later
protobuf and grpcio, but not the other way round, and packages such as Flower pin older versions of both.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

PROTO = Path(__file__).resolve().parent
GENERATOR = ("grpcio-tools==1.76.0", "grpcio==1.76.0", "mypy-protobuf==5.1.0", "protobuf==6.33.6")
TOOLS = PROTO.parent / ".proto-tools" / GENERATOR[0]


def install_generator() -> None:
    """Install the generator unless it is present. Its folder appears atomically."""
    if TOOLS.is_dir():
        return
    part = TOOLS.with_name("part")
    shutil.rmtree(part, ignore_errors=True)
    # -qq: pip would complain that these versions conflict with the environment's.
    pip = [sys.executable, "-m", "pip", "install", "-qqq", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([*pip, "--target", str(part), *GENERATOR], check=True, stderr=subprocess.DEVNULL)
    part.rename(TOOLS)


def generate(out: Path) -> None:
    """Write every generated file under `out`, which mirrors the folder proto/."""
    _protoc(
        f"--python_out={out}",
        f"--pyi_out={out}",
        f"--grpc_python_out={out}",
        f"--plugin=protoc-gen-mypy_grpc={TOOLS / 'bin' / 'protoc-gen-mypy_grpc'}",
        f"--mypy_grpc_out={out}",
    )


def _protoc(*options: str) -> None:
    install_generator()
    files = sorted(str(path.relative_to(PROTO)) for path in PROTO.glob("raflora/v1/*.proto"))
    path = f"{TOOLS / 'bin'}{os.pathsep}{os.environ.get('PATH', '')}"
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}", *options, *files],
        check=True,
        cwd=PROTO,
        env={**os.environ, "PYTHONPATH": str(TOOLS), "PATH": path},
    )


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--descriptors", file]:
            _protoc("--include_source_info", f"--descriptor_set_out={Path(file).resolve()}")
        case arguments:
            generate(Path(arguments[0]) if arguments else PROTO)
