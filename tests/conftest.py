"""For every test: logs as they are at the start of a process. Verbs that are called in-process set them up."""

import gc
import logging
import os
import signal
from collections.abc import Iterator

import pytest
import structlog
from hypothesis import HealthCheck, settings
from postgres import empty_database, postgres_server
from trainer_fork_server import forking_trainers

from raflora.common.settings import TRAINERS_VARIABLE

# A core for each test process, and bits that no number of threads can change; before anybody imports torch.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A shell that starts us in the background has us ignore Ctrl-C, which the processes that tests send one would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)

# CI plays the same histories everywhere; with a number of examples others are searched, that --hypothesis-seed repeats.
_SEARCHED = int(os.environ.get("RAFLORA_TEST_HISTORIES", "0"))
# How long an example takes, or its drawing, says something about the machine only: hypothesis allows 200 ms by itself.
_patient = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", _patient, derandomize=True)
settings.register_profile("search", _patient, max_examples=_SEARCHED or 1, derandomize=False, print_blob=True)
settings.load_profile("search" if _SEARCHED else "same")


def pytest_collection_finish() -> None:
    """What is imported by now stays: no collection of garbage, of which a training asks for several, looks at it."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _environment_as_it_was() -> Iterator[None]:
    """Commands that run here set what quietens libraries; whoever has other settings for those is not forked."""
    before = dict(os.environ)
    yield
    if dict(os.environ) != before:
        os.environ.clear()
        os.environ.update(before)


@pytest.fixture(autouse=True)
def _logs_as_they_were() -> Iterator[None]:
    level, disabled = logging.root.level, logging.root.manager.disable
    yield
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
    """For a test that is about the start of a trainer: here it imports everything, as at a real site."""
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
