"""Compiles stand_in.cpp for the torch that is installed here, into site/. Needs g++ and Python's headers."""

import subprocess
import sysconfig
from pathlib import Path

import torch
from torch.utils.cpp_extension import include_paths, library_paths

HERE = Path(__file__).resolve().parent
NAME = "stand_in_gpu"


def main() -> None:
    """Build the library, which takes a few minutes, unless it is newer than its source."""
    if torch.version.cuda:  # it registers itself as CUDA, which the emulation must do
        raise SystemExit("The emulated GPU needs torch's CPU build, which `make test-stand-in-gpu` installs.")
    source = HERE / "stand_in.cpp"
    target = HERE / "site" / f"{NAME}.so"
    if target.exists() and target.stat().st_mtime > source.stat().st_mtime:
        return
    includes = [f"-I{path}" for path in (*include_paths(), sysconfig.get_paths()["include"])]
    libraries = [f"-L{path}" for path in library_paths()]
    flags = ["-O1", "-std=c++20", "-fPIC", "-shared", f"-DTORCH_EXTENSION_NAME={NAME}"]
    linked = ["-lc10", "-ltorch_cpu", "-ltorch", "-ltorch_python"]
    subprocess.run(["g++", *flags, *includes, str(source), "-o", str(target), *libraries, *linked], check=True)


if __name__ == "__main__":
    main()
