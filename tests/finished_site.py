"""The folders of a chat federation that a release finished, with what that release printed for its first site.

`python tests/finished_site.py COMMIT` has the release write tests/stored/site-COMMIT.tar.gz.
It uses only the command line.
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from contextlib import chdir
from pathlib import Path

from gguf_servers import free_port
from releases import release_of
from tiny_models import tiny_llama

VERSIONS = {"1ad632b9": "0.8.9", "97220c3f": "0.9.0", "25ba0b4c": "0.10.0", "8111cbf4": "0.11.0"}
VERSIONS |= {"9d0f3fb3": "0.12.0", "7ab8d7ba": "0.12.0"}
PATTERNS_ONLY = "data.identifier_classifiers=[]"  # or the tests would download the classifier
COMMANDS = {
    "personalize": ("personalize", "a", "--format=json"),
    "predict": ("predict", "a", "a-test.jsonl", "--compare", "--max-new-tokens=4", "--format=json"),
}
_ORIGIN = "origin.txt"
_SETTINGS = ("rounds.num_rounds=2", "adapter.global_rank=4", "evaluation.scored_answers=0")


def archive_of(name):
    return Path(__file__).with_name("stored") / f"{name}.tar.gz"


def pack(folder, name):
    (folder / _ORIGIN).write_text(str(folder))
    with tarfile.open(archive_of(name), "w:gz") as archive:
        archive.add(folder, ".", filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


def unpack(folder, name):
    """Extract the archive as if it had been written in this folder, since it has absolute paths."""
    with tarfile.open(archive_of(name)) as archive:
        archive.extractall(folder, filter="tar")
    origin = (folder / _ORIGIN).read_text()
    for link in filter(Path.is_symlink, [*folder.rglob("*")]):
        target = str(link.readlink()).replace(origin, str(folder))
        link.unlink()
        link.symlink_to(target)
    for file in (file for pattern in ("*.json", "*.toml") for file in folder.rglob(pattern)):
        file.write_text(file.read_text().replace(origin, str(folder)))


def chats(site, split, count):
    """Return a site's records. Every twelfth answer names an invented person and a phone number."""
    answers = {n: f"Call Mr. Quill{'aeiou'[n % 5]}ey on 202-555-{100 + n:04}." for n in range(1, count, 12)}
    return [{"prompt": f"{split} {n}?", "response": answers.get(n, site * (1 + (n % 9 == 0)))} for n in range(count)]


def _federate(release):
    tiny_llama(Path("model"), layers=2)
    place = "--name=localhost", f"--port={free_port()}"
    release.run("init", "fed", "--model", str(Path("model").resolve()), *place, "--no-secure-aggregation")
    tokens = {name: release.run("site", "add", name, "--folder", "fed").strip() for name in "ab"}

    def start(*arguments):
        return subprocess.Popen(release.command(*arguments), env=release.environment)

    coordinator = start("coordinator", "--config=fed/federation.toml", *(f"--set={each}" for each in _SETTINGS))
    workers = []
    for name, token in tokens.items():
        for split, count in (("train", 96), ("test", 30)):
            Path(f"{name}-{split}.jsonl").write_text("\n".join(map(json.dumps, chats(name, split, count))))
        own = f"data.test={name}-test.jsonl", "compared_prompts=2", "policy.max_new_tokens=4"
        own += (PATTERNS_ONLY, *("home=off",) * (name == "b"))
        joining = f"--join={token}", f"--data={name}-train.jsonl", "--model=model", "--rank=2", "--yes"
        workers.append(start("worker", *joining, *(f"--set={each}" for each in own)))
    try:
        assert [worker.wait(timeout=600) for worker in workers] == [0, 0]
    finally:
        coordinator.terminate()
        coordinator.wait()


def _record(revision):
    with tempfile.TemporaryDirectory() as temporary:
        release = release_of(revision, Path(temporary, "release"), VERSIONS[revision])
        folder = Path(temporary, "finished")
        folder.mkdir()
        with chdir(folder):
            _federate(release)
            for name, arguments in COMMANDS.items():
                Path(f"{name}.json").write_text(release.run(*arguments))
            subprocess.run(release.command("audit", "a"), env=release.environment, check=False)  # with any verdict
        pack(folder, f"site-{revision}")


if __name__ == "__main__":
    _record(sys.argv[1])
