"""The folders of a chat federation with real workers, which a release left in round 2, as a power cut does.

`python tests/stopped_sites.py COMMIT MODE` has the release write tests/stored/stopped-COMMIT-MODE.tar.gz.
It uses only the command line. The records of every site hold invented persons' names and phone numbers.
In the plain federation, site b has a privacy budget. In the secure one, site c has run `raflora deidentify`.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import chdir, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from finished_site import PATTERNS_ONLY, VERSIONS, chats, pack
from gguf_servers import free_port
from releases import release_of
from tiny_models import tiny_llama

from raflora.common.auth.certificates import private_key

SITES = {"plain": "ab", "secure": "abc"}
SETTINGS = ("rounds.num_rounds=3", "evaluation.scored_answers=0", "training.replay=false")
STOPPED_ROUND = 2
CLEAN = "c-clean.jsonl"
_OWN_SETTINGS = ("home=off", "compared_prompts=0", "log_format=json", PATTERNS_ONLY)
_VALID = datetime(2020, 1, 1, tzinfo=UTC), datetime(2220, 1, 1, tzinfo=UTC)


def name_of(revision, mode):
    return f"stopped-{revision}-{mode}"


def _begin(release, mode, start):
    tiny_llama(Path("model"), layers=2)
    protection = "--secure-aggregation" if mode == "secure" else "--no-secure-aggregation"
    place = "--name=localhost", f"--port={free_port()}"
    release.run("init", "fed", "--model", str(Path("model").resolve()), "--global-rank=4", *place, protection)
    _prolong_certificates()
    start("coordinator", "--config=fed/federation.toml", *(f"--set={each}" for each in SETTINGS))
    for name in SITES[mode]:  # one at a time, so that no round begins
        data = f"{name}.jsonl"
        Path(data).write_text("\n".join(map(json.dumps, chats(name, "train", 120))))
        if name == "c":
            release.run("deidentify", data, "--out", data := CLEAN, "--classifier=none")
        release.run("site", "add", name, "--folder=fed", f"--out={name}.token")
        joining = f"--join={name}.token", f"--data={data}", "--model=model", "--rank=2", "--yes"
        joining += ("--epsilon=8",) * ((mode, name) == ("plain", "b"))
        worker = start("worker", *joining, *(f"--set={each}" for each in _OWN_SETTINGS))
        await_log(worker, event="joined")
        worker.terminate()
        worker.wait()
    _prolong_certificates()
    workers = [start("worker", f"--config={name}.toml") for name in SITES[mode]]
    await_log(workers[0], event="submitted", round=STOPPED_ROUND, task="train")


def await_log(process, **fields):
    for line in process.stdout:
        print(line, end="")
        if line.startswith("{") and fields.items() <= json.loads(line).items():
            return
    raise AssertionError(f"the worker ended without {fields}")


def _prolong_certificates():
    """Sign every certificate again for two centuries, with its key and its serial number."""
    key = private_key(Path("fed/authority/ca.key").read_bytes())
    for file in (*Path().rglob("ca.pem"), *Path().rglob("certificate.pem")):
        usual = x509.load_pem_x509_certificate(file.read_bytes())
        if (usual.not_valid_before_utc, usual.not_valid_after_utc) != _VALID:
            fields = (usual.issuer, usual.subject, usual.public_key(), usual.serial_number)
            lasting = x509.CertificateBuilder(*fields, *_VALID, list(usual.extensions)).sign(key, hashes.SHA256())
            file.write_bytes(lasting.public_bytes(serialization.Encoding.PEM))


@contextmanager
def until_power_cut(release):
    """Yield a function that starts a command of the release. Kill them all at the end."""
    processes = []

    def start(*arguments):
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        command = release.command(*arguments)
        processes.append(subprocess.Popen(command, env=release.environment, process_group=0, **output))
        return processes[-1]

    try:
        yield start
    finally:
        for process in processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def _record(revision, mode):
    with tempfile.TemporaryDirectory() as temporary:
        release = release_of(revision, Path(temporary, "release"), VERSIONS[revision])
        folder = Path(temporary, "stopped")
        folder.mkdir()
        with chdir(folder), until_power_cut(release) as start:
            _begin(release, mode, start)
        pack(folder, name_of(revision, mode))


if __name__ == "__main__":
    _record(*sys.argv[1:])
