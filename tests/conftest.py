"""Shared fixtures and settings. Logging and the environment are reset, because in-process commands change them."""

import gc
import logging
import os
import runpy
import signal
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings
from postgres import empty_database, postgres_server
from trainer_fork_server import forking_trainers

from raflora.common.settings import TRAINERS_VARIABLE
from raflora.common.system.memory import freeze_imports

pytest_plugins = ["tiers", "slow_tests"]

# One CPU core per test process, and results that do not depend on the thread count. Set before torch is imported.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# From httpx2 2.19, a download fails if the machine has set this to more than 24 days.
os.environ["HF_HUB_ETAG_TIMEOUT"] = "3600"

_STARTUP = Path(__file__).with_name("startup")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(_STARTUP))))
runpy.run_path(str(_STARTUP / "sitecustomize.py"))

# A background shell job ignores SIGINT, and the subprocesses that tests interrupt would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# CI replays the same histories everywhere. Setting a number of examples searches new ones (see --hypothesis-seed).
_SEARCHED = int(os.environ.get("RAFLORA_TEST_HISTORIES", "0"))
# The time to draw or run an example depends only on the machine, so Hypothesis's 200 ms deadline is disabled.
_patient = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", _patient, derandomize=True)
settings.register_profile("search", _patient, max_examples=_SEARCHED or 1, derandomize=False, print_blob=True)
settings.load_profile("search" if _SEARCHED else "same")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from imported objects, both while they are created and during the tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _survivors_frozen() -> Iterator[None]:
    """Keep the collector away from what a file imported late or left behind. Each training runs a full collection."""
    yield
    freeze_imports()


def _environment_as_it_was() -> Iterator[None]:
    """Restore the environment. Commands set variables that silence libraries, and a mismatch prevents forking."""
    before = dict(os.environ)
    yield
    after = dict(os.environ)
    for name in after.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - after.items())


@pytest.fixture(autouse=True)
def _environment_of_a_test() -> Iterator[None]:
    yield from _environment_as_it_was()


@pytest.fixture(scope="module", autouse=True)
def _environment_of_a_file() -> Iterator[None]:
    """A file's own fixtures run commands, too."""
    yield from _environment_as_it_was()


@pytest.fixture(autouse=True)
def _logs_as_they_were() -> Iterator[None]:
    level = logging.root.level
    disabled = logging.root.manager.disable
    yield
    if (logging.root.level, logging.root.manager.disable) != (level, disabled):  # each call visits every logger
        logging.root.setLevel(level)
        logging.disable(disabled)
    structlog.reset_defaults()


@pytest.fixture(scope="session", autouse=True)
def _trainers() -> Iterator[None]:
    """Trainers are forked from one loaded process."""
    with forking_trainers():
        yield


@pytest.fixture
def starts_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make trainers start without the fork server and import everything, as they do at a real site."""
    monkeypatch.delenv(TRAINERS_VARIABLE, raising=False)


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """The URL of a PostgreSQL server; for tests that are marked with needs_postgres."""
    with postgres_server() as url:
        yield url


@pytest.fixture
def database(postgres: str) -> Iterator[str]:
    """The URL of an empty database."""
    with empty_database(postgres, f"raflora_test_{os.getpid()}") as url:
        yield url


@pytest.fixture(autouse=True)
def _no_hub_kernels_on_a_gpu(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in a trainer process. transformers would download them for a model on a GPU."""
    if request.node.get_closest_marker("gpu"):
        monkeypatch.setenv("USE_HUB_KERNELS", "NO")
