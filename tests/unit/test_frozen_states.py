"""A decoder's frozen lower layers run once for a site's texts, which changes only the rounding and the FLOPs."""

import json
import threading
from dataclasses import replace
from itertools import repeat

import numpy as np
import pytest
import torch
import transformers
from tiny_models import LLAMA_ORDER, PLAN, random_adapter, tiny_llama, word_problems
from torch.utils.flop_counter import FlopCounterMode

from raflora.common.lora.codec import encode
from raflora.worker.config import WorkerConfig
from raflora.worker.trainer.handlers.link import AgentLink
from raflora.worker.trainer.handlers.loading import load
from raflora.worker.trainer.model.frozen_states import FrozenStates
from raflora.worker.trainer.model.needed_tokens import DECODERS
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import Load

pytestmark = [pytest.mark.torch, pytest.mark.search]

WIDTH = 128
TEXTS = [[2, 3, 4, 5, 6, 7], [2, 3, 4, 9], [11, 3, 4, 5], [2, 3]]
DISTINCT_BYTES = 11 * WIDTH * 4
LAST_LAYER = replace(LLAMA_ORDER, target_modules=("*.layers.2.*",))


def decoder(kind="llama"):
    torch.manual_seed(0)
    shape = {"hidden_size": WIDTH, "num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(kind, **shape, intermediate_size=24, vocab_size=20)
    return transformers.AutoModelForCausalLM.from_config(config)


def is_reused(model, states, texts, side="right", **more):
    """Check that the logits stay as they are, and return whether the first layer was skipped."""
    ids = torch.nn.utils.rnn.pad_sequence(list(map(torch.tensor, texts)), True, padding_side=side)
    inputs = {"input_ids": ids, "attention_mask": ids.ne(0).long(), "use_cache": False, **more}
    expected = model(**inputs).logits
    calls = []
    with states.reused(), model.model.layers[0].mlp.register_forward_hook(lambda *_: calls.append(1)):
        torch.testing.assert_close(model(**inputs).logits[ids != 0], expected[ids != 0], rtol=1e-4, atol=1e-5)
    return not calls


@pytest.mark.parametrize("kind", DECODERS)
def test_stored_texts_and_their_beginnings_skip_the_frozen_layers(kind):
    model = decoder(kind)
    states = FrozenStates(model, 2, DISTINCT_BYTES)
    states.add(TEXTS)
    assert is_reused(model, states, TEXTS)
    assert is_reused(model, states, [[11, 3], [2, 3, 4, 5]])


def test_any_other_batch_runs_through_all_layers():
    model = decoder()
    states = FrozenStates(model, 2, DISTINCT_BYTES)
    states.add(TEXTS)
    for other in ([2, 3, 4, 9, 5], [2, 3, 5], [3, 4], [12]):
        assert not is_reused(model, states, [TEXTS[0], other])
    assert not is_reused(model, states, TEXTS, side="left")
    assert not is_reused(model, states, TEXTS[:1], position_ids=torch.tensor([[0, 1, 2, 0, 1, 2]]))
    assert not is_reused(model, states, TEXTS, use_cache=True)


def test_texts_beyond_the_limit_are_not_stored_and_leave_their_room():
    model = decoder()
    states = FrozenStates(model, 2, DISTINCT_BYTES - 1)
    assert not states.add(repeat(TEXTS[0]))  # an endless site is not read to its end
    assert not states.add(TEXTS)
    assert not is_reused(model, states, TEXTS[:1])
    states.add(TEXTS[:2])
    states.add([[12, 13, 14]])
    assert is_reused(model, states, [*TEXTS[:2], [12, 13]])


@pytest.fixture
def session_of(tmp_path):
    tiny_llama(tmp_path / "model", layers=3, width=WIDTH)
    rows = [{"prompt": row["question"], "response": row["answer"]} for row in word_problems(16)]
    (tmp_path / "sums.jsonl").write_text("\n".join(map(json.dumps, rows)))

    def loaded(order=LAST_LAYER, keep_frozen=False, packing=False, **settings):
        config = WorkerConfig(
            state_dir=tmp_path / "none",
            model={"path": str(tmp_path / "model"), "device": "cpu", "keep_frozen": keep_frozen},
            data={"train": str(tmp_path / "sums.jsonl"), "replace_identifiers": False, "packing": packing},
            **settings,
        )
        return load(config, Load(config.model_dump_json(), order), AgentLink(lambda _: None, threading.Event()))[0]

    return loaded


def trained(session):
    start = random_adapter(session.model.spec, 4)
    task = SliceTask(start, 1.0, {}, {}, PLAN, session.data.train, session.preparation.collator, 0, False)
    with FlopCounterMode(display=False) as counter:
        update, _ = train_slice(session.model, task, train, report=lambda *_: None)
    return update, counter.get_total_flops()


def test_a_worker_reuses_the_states_unasked_and_has_the_same_bytes_after_a_restart(session_of):
    session = session_of()
    update, flops = trained(session)
    assert encode(trained(session)[0]) == encode(update) == encode(trained(session_of())[0])
    session.model.frozen_states = None
    expected, all_flops = trained(session)
    for name, factors in expected.modules.items():
        np.testing.assert_allclose(update.modules[name].lora_B, factors.lora_B, atol=1e-4)
    assert flops < 0.8 * all_flops


@pytest.mark.parametrize(
    "settings",
    [
        {"order": LLAMA_ORDER},
        {"order": replace(LAST_LAYER, modules_to_save=("embed_tokens",))},
        {"policy": {"privacy": {"epsilon": 8}}},
        {"order": replace(LAST_LAYER, has_noised_sums=True)},
        {"packing": True},
        {"turns": {"wait": "always"}},
    ],
    ids=["all layers", "trained embeddings", "privacy budget", "noised sums", "packing", "turns"],
)
def test_nothing_is_kept_where_it_would_be_wrong_or_wasted(session_of, settings):
    assert session_of(**settings).model.frozen_states is None


def test_a_site_that_asks_for_the_cache_gets_it_or_is_told_why_not(session_of):
    assert session_of(keep_frozen=True).model.frozen_states is not None
    with pytest.raises(ModelError, match="packed examples cannot be cached"):
        session_of(keep_frozen=True, packing=True)
