"""A hand-written worker.toml gets the data defaults of joining, and keeps them."""

import json
from pathlib import Path

import pytest
from coordinators import config_of, serving
from tiny_models import tiny_llama

from raflora.cli.planning.probe_federation import handshake_of
from raflora.cli.support.roles import settings_of
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.profiling.data_defaults import has_choices_to_make, with_data_defaults
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
LANGUAGE = {"model__task": "causal-lm", "model__labels": [], "adapter__modules_to_save": []}
ONE_STEP = {"rounds__min_clients": 1, "rounds__num_rounds": 1, "training__local_steps": 1, "training__batch_size": 1}


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny_llama(Path("model"), layers=1, longest=2048)

    def settings(records, *overrides):
        Path("train.jsonl").write_text("\n".join(map(json.dumps, records)))
        text = 'name = "a"\nrank = 2\nhome = "off"\ncompared_prompts = 0\nmodel.path = "model"\n'
        Path("worker.toml").write_text(text + 'data.train = "train.jsonl"\ndata.replace_identifiers = false\n')
        config = settings_of(WorkerConfig, Path("worker.toml"), overrides=overrides)
        config.state_dir.mkdir(exist_ok=True)
        return config

    return settings


async def test_long_answers_are_trained_whole_and_a_patient_stays_on_one_side(site):
    records = [{"prompt": f"{n}?", "response": "x y " * 150, "patient_id": f"P{n // 2}"} for n in range(24)]
    federation = config_of(Path("c"), adapter__target_modules=["q_proj"], **LANGUAGE, **ONE_STEP)
    async with serving(federation) as address:
        await work(config := site(records, f"coordinator.address={address}"), is_from_file=True)
        await work(config, is_from_file=True)  # a restart within the process, which does not read the file again
    trained = read_history(config.state_dir).settings.data
    assert (trained.max_length > 300, trained.group_column) == (True, "patient_id")
    assert not has_choices_to_make(config), "a site that has trained keeps them"
    later = site(records[:1]).data
    assert (later.max_length, later.group_column) == (trained.max_length, "patient_id")
    given = site(records, "data.max_length=64", "data.group_by=none").data
    assert (given.max_length, given.has_groups) == (64, False)


async def test_plain_text_is_divided_and_new_data_is_chosen_for_again(site):
    handshake = handshake_of(config_of(Path("c"), **LANGUAGE))
    texts = [{"text": f"{n} some words"} for n in range(8)]
    assert (await with_data_defaults(site(texts, "data.max_length=64"), handshake)).data.documents
    pairs = [{"prompt": f"{n}?", "response": "yes"} for n in range(8)]
    assert (await with_data_defaults(site(pairs, "data.max_length=64"), handshake)).data.documents is None
