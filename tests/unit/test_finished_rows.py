"""Generation stops computing a finished text, and writes the same tokens."""

from contextlib import nullcontext

import pytest
import torch
import transformers

from raflora.worker.trainer.model.finished_rows import without_finished_rows
from raflora.worker.trainer.model.needed_tokens import DECODERS
from raflora.worker.trainer.model.shared_tokens import shared_tokens

pytestmark = [pytest.mark.torch, pytest.mark.search]

ENDS = [1, 2, 3]


@pytest.mark.parametrize(("kind", "more"), [*((kind, {}) for kind in DECODERS), ("mistral", {"sliding_window": 3})])
def test_the_texts_are_the_same_and_only_their_own_tokens_are_computed(kind, more):
    torch.manual_seed(0)
    shape = {"hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
    sizes = {"intermediate_size": 24, "vocab_size": 20, "initializer_range": 0.3}
    config = transformers.AutoConfig.for_model(kind, **shape, **sizes, **more)
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    prompts = torch.randint(4, 20, (16, 5))
    prompts[:4, :2] = 0  # padding
    prompts[-1, -1] = ENDS[0]  # a prompt may end with a stop token
    options = {"max_new_tokens": 10, "do_sample": False, "eos_token_id": ENDS, "pad_token_id": 0}
    written = []
    for context in nullcontext(), without_finished_rows(model, ENDS):
        rows = []
        counting = model.lm_head.register_forward_hook(lambda _, given, __, rows=rows: rows.append(len(given[0])))
        with context, counting, shared_tokens(model):
            written.append(model.generate(input_ids=prompts, attention_mask=prompts.ne(0).long(), **options)[:, 5:])
    torch.testing.assert_close(*written)
    is_end = torch.isin(written[0], torch.tensor(ENDS)).long()
    still_open = (is_end.cumsum(dim=1) - is_end).eq(0).sum(dim=0).tolist()
    assert rows == still_open
    assert len(set(rows)) > 2
