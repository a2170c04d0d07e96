"""Federations that earlier releases began, and that any later release can finish.

Release 0.5.0 began a plain, a secure and a private classifier, 0.6.0 a plain and a secure language model, and 0.7.0 the
same with recipe 5, which has planned rounds and no exchange. In those of 0.8.1, a small site also skips rounds.
That of 0.8.6 has the rule for few records. That of 0.8.7 has step weights in a secure sum.
Those of 0.8.9, 0.9.0 and 0.10.0 have all rules that their `init` writes.
`python tests/reference_runs.py MODE` has that release write tests/stored/reference-MODE.tar.gz. An archive holds the
state folders of the coordinator and five sites at two stops: in the first exchange of head statistics or sketches, and
in round 2 of 3. At both, four sites have answered and the fifth is at work. It also holds this file and its trainer as
they were then, so that the release can finish them for tests/reference_outcomes.py.
"""

import asyncio
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import chdir
from datetime import UTC, datetime
from pathlib import Path

from coordinators import Observer, config_of, serving
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from identities import Identities, channel_as
from masking_sites import RANKS, site_of
from releases import release_of

from raflora.common.auth.certificates import private_key
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import AUTHORITY_FILE, CERTIFICATE_FILE, KEY_FILE, IdentityFolder
from raflora.coordinator.identity.authority import load_authority
from raflora.coordinator.identity.issuer import Issuer
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.agent.run import work
from raflora.worker.policy_config import SitePolicy

PROGRAM = Path(__file__).resolve()
TRAINER = PROGRAM.with_name("reference_trainer.py")
_STARTUP = PROGRAM.with_name("startup")
_COMMAND = (sys.executable, str(TRAINER))
LATE_SITE = "dan"  # it has no privacy budget, so all the noise of a stopped sum follows from the stored secrets
STOPPED_ROUND = 2

_COMMON = {
    "server__identity": {"folder": "authority"},
    "adapter__global_rank": 4,
    "rounds__num_rounds": 3,
    "rounds__min_clients": 5,
    "rounds__evaluate_every": 1,
    "training__learning_rate": 0.01,
    "training__batch_size": 8,
}
_WITH_CORES = {
    "adapter__download": "whole",
    "adapter__remainder": "fine",
    "adapter__core": True,
    "adapter__wire_dtype": "bfloat16",
    "aggregation__shrinkage": "sqrt-share",
    "aggregation__max_change": 4.0,
    "training__core_optimizer": "muon",
    "recovery__max_rollbacks": 3,
}
_HEAD = {"adapter__head": "closed-form"}
_CLASSIFIER = _WITH_CORES | _HEAD | {"aggregation__momentum": "auto", "training__drift_correction": True}
_LANGUAGE_MODEL = _WITH_CORES | {
    "model__task": "causal-lm",
    "model__labels": [],
    "adapter__modules_to_save": [],
    "adapter__core_merge": "moments",
    "adapter__bases": "data",
    "training__batch_size": 2,  # so that a site has enough batches for three parts
    "training__epoch_parts": 3,
}
_RECIPE_5 = _WITH_CORES | {
    "model__task": "causal-lm",
    "model__labels": [],
    "adapter__modules_to_save": [],
    "adapter__transfer": "changes",
    "aggregation__shrinkage": "share",
    "aggregation__momentum": "auto",
    "rounds__num_rounds": None,
    "rounds__passes": 1 / 3,  # one part, which has three blocks
    "rounds__overhead_share": 0.9,  # so that a busy machine does not change the plan
    "training__optimizer": "muon",
    "training__batch_size": 1,
    "training__epoch_parts": 3,
}
_SKIPPING = _RECIPE_5 | {"rounds__skip_small_sites": True, "rounds__min_records": 8}
_FEW_RECORDS = _RECIPE_5 | {"rounds__adapt_to_size": True, "rounds__min_records": 256, "rounds__passes": 1}
_STEP_WEIGHTS = _FEW_RECORDS | {"rounds__adapt_to_size": False, "aggregation__step_weights": True}
_OF_0_8_9 = _SKIPPING | {"aggregation__step_weights": True}
_OF_0_9_0 = _OF_0_8_9 | {"aggregation__step_weights": "balanced", "rounds__max_passes": 2 / 3}
_OF_0_10_0 = _OF_0_9_0 | {
    "aggregation__shrinkage": "sqrt-share",
    "rounds__continue_schedule": True,
    "training__replay": True,
    "store__keep_rounds": 6,
}
_FEW_RECORDS_OF_0_10_0 = _OF_0_10_0 | {"rounds__adapt_to_size": True, "rounds__min_records": 256, "rounds__passes": 1}
_SUMS = {"aggregation__masked": True, "aggregation__secure_reports": True}
_SECURE = _SUMS | {"aggregation__method": "raflora-factors"}
_PRIVATE = _SUMS | {"aggregation__method": "core", "aggregation__epsilon": 8, "aggregation__momentum": 0.7}
MODES = {  # what `raflora init` chooses without secure aggregation, with it, and with --epsilon
    "plain": _CLASSIFIER,
    "secure": _CLASSIFIER | _SECURE,
    "private": _HEAD | _PRIVATE,
    "language-plain": _LANGUAGE_MODEL,
    "language-secure": _LANGUAGE_MODEL | _SECURE,
    "recipe-5-plain": _RECIPE_5,
    "recipe-5-secure": _RECIPE_5 | _SECURE,
    "recipe-5-skipping": _SKIPPING,
    "recipe-5-skipping-secure": _SKIPPING | _SECURE,
    "recipe-5-few-records": _FEW_RECORDS,
    "recipe-5-step-weights-secure": _STEP_WEIGHTS | _SECURE,
    "recipe-5-0.8.9-skipping": _OF_0_8_9,
    "recipe-5-0.8.9-skipping-secure": _OF_0_8_9 | _SECURE,
    "recipe-5-0.9.0-skipping-secure": _OF_0_9_0 | _SECURE | {"rounds__min_clients": 4},
    "recipe-5-0.10.0-skipping": _OF_0_10_0 | {"rounds__min_clients": 4},  # or no site could skip
    "recipe-5-0.10.0-few-records-secure": _FEW_RECORDS_OF_0_10_0 | _SECURE,
}
_DP_SGD = {"bob": {"privacy": {"epsilon": 8, "metrics": "rounded"}}}
_EXACT_COUNT = {"bob": {"privacy": {**_DP_SGD["bob"]["privacy"], "num_examples": "exact"}}}  # noise would differ
_BUDGETS = {
    "ada": {"privacy": {"epsilon": 8, "metrics": "noised", "shared_noise": True}},
    "bob": {"privacy": {"epsilon": 4, "metrics": "noised", "shared_noise": True}},
    "cem": {"privacy": {"epsilon": 8, "metrics": "noised"}},
    "eve": {"privacy": {"epsilon": 8}},  # it refuses evaluations
}
_VALID_FROM = datetime(2020, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(2220, 1, 1, tzinfo=UTC)


def origin_of(mode):
    """Return the commit and the version of the release that began this federation."""
    if "0.10.0" in mode:
        return "25ba0b4c", "0.10.0"
    if "0.9.0" in mode:
        return "97220c3f", "0.9.0"
    if "0.8.9" in mode:
        return "1ad632b9", "0.8.9"
    if "step-weights" in mode:
        return "7738cb59", "0.8.7"
    if "few-records" in mode:
        return "4a59917e", "0.8.6"
    if "skipping" in mode:
        return "eb6c3afd", "0.8.1"
    if mode.startswith("recipe-5"):
        return "72f3baf0", "0.7.0"
    return ("4139465c", "0.6.0") if mode.startswith("language") else ("edd238b4", "0.5.0")


def stops_of(mode):
    return ("round",) if mode.startswith("recipe-5") else ("head", "round")


def archive_of(mode):
    return PROGRAM.with_name("stored") / f"reference-{mode}.tar.gz"


def run(release, program, verb, mode, folder):
    """Run `begin` or `finish` of a copy of this file at both stops, with a release's code and its test helpers."""
    environment = release.environment | {"PYTHONPATH": f"{release.source}:{release.source / 'tests'}:{_STARTUP}"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or every trainer compiles its imports again
    command = [sys.executable, program, verb, mode]
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def record(mode):
    """Write a federation's archive."""
    revision, version = origin_of(mode)
    with tempfile.TemporaryDirectory() as temporary:
        release = release_of(revision, Path(temporary, "release"), version)
        folder = Path(temporary, mode)
        for stop in stops_of(mode):
            (folder / stop).mkdir(parents=True)
        shutil.copy(TRAINER, folder)
        run(release, shutil.copy(PROGRAM, folder), "begin", mode, folder)
        with tarfile.open(archive_of(mode), "w:gz") as archive:
            archive.add(folder, ".", filter=_without_machine)


async def begin(mode, stop):
    """Found the federation in the current folder, and end all its processes at the stop, as a power cut does."""
    operator = _issue_identities()
    num_head_sums = 3 if mode == "private" else int("head" in stops_of(mode))
    hang = Path(LATE_SITE, "hang")
    await asyncio.to_thread(hang.write_text, str(1 if stop == "head" else num_head_sums + STOPPED_ROUND))
    if "skipping" in mode or "step-weights" in mode:
        await asyncio.to_thread(Path("ada/records").write_text, "12")
    async with serving(_config(mode)) as address, channel_as(address, operator) as channel:
        observer = Observer(channel)
        workers = _start_workers(mode, address)
        async for answer in observer.status.WatchStatus(status_pb2.WatchStatusRequest(), timeout=120):
            if _awaits_late_site(answer.status) and (stop == "head" or answer.status.round == STOPPED_ROUND):
                break
        if mode != "private":  # which has no leakage test
            await observer.admin.AuditSites(admin_pb2.AuditSitesRequest())
    workers.cancel()
    await asyncio.gather(workers, return_exceptions=True)
    await asyncio.to_thread(hang.unlink)


async def finish(mode, trainer=_COMMAND):
    """Let the federation in the current folder go on to its end."""
    async with serving(_config(mode)) as address:
        await _start_workers(mode, address, trainer)


def _issue_identities():
    """Create the CA and the sites' identities, all valid for two centuries. Return the operator's credentials."""
    identities = Identities(Path("authority"))
    operator = identities.person("operator", Role.OPERATOR)
    usual = x509.load_pem_x509_certificate(identities.authority.certificate)
    fields = (usual.issuer, usual.subject, usual.public_key(), usual.serial_number)
    builder = x509.CertificateBuilder(*fields, _VALID_FROM, _VALID_UNTIL, list(usual.extensions))
    lasting = builder.sign(private_key(identities.authority.key), hashes.SHA256())
    (identities.folder / AUTHORITY_FILE).write_bytes(lasting.public_bytes(serialization.Encoding.PEM))
    identities.authority = load_authority(identities.folder, _VALID_FROM.timestamp)
    identities.issuer = Issuer(identities.authority, identities.registry, (_VALID_UNTIL - _VALID_FROM).total_seconds())
    for name in RANKS:
        pem = identities.worker(name)
        folder = IdentityFolder(Path(name, "state/identity"))
        folder.write(AUTHORITY_FILE, pem.authority)
        folder.write(KEY_FILE, pem.key)
        folder.write(CERTIFICATE_FILE, pem.certificate)
    return operator


def _config(mode):
    settings = {name: value for name, value in (_COMMON | MODES[mode]).items() if value is not None}
    config = config_of(Path("coordinator"), **settings)
    if config.rounds.passes:
        return config.model_copy(update={"rounds": config.rounds.model_copy(update={"num_rounds": None})})
    return config


def _start_workers(mode, address, trainer=_COMMAND):
    policies = _BUDGETS if mode == "private" else _EXACT_COUNT if mode.startswith("language") else _DP_SGD
    if mode.startswith("recipe-5"):  # a privacy budget would fix the rounds
        policies = {}
    sites = (site_of(Path(), address, name, SitePolicy.model_validate(policies.get(name, {}))) for name in RANKS)
    only_rounds = {"home": "off", "compared_prompts": 0, "without_privacy_budget": True}
    return asyncio.gather(*(work(site.model_copy(update=only_rounds), trainer) for site in sites))


def _awaits_late_site(status):
    unfinished = [each for each in status.assignments if each.state != status_pb2.ASSIGNMENT_STATE_DONE]
    found = [(each.client_id, each.state) for each in unfinished]
    return status.phase == status_pb2.PHASE_TRAINING and found == [(LATE_SITE, status_pb2.ASSIGNMENT_STATE_WORKING)]


def _without_machine(member):
    """Leave out the owner, the process ID and compiled code."""
    if Path(member.name).name in ("coordinator.lock", "__pycache__"):
        return None
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        record(sys.argv[1])
    else:
        verb, mode = sys.argv[1:]
        for stop in stops_of(mode):
            with chdir(stop):
                asyncio.run(begin(mode, stop) if verb == "begin" else finish(mode))
