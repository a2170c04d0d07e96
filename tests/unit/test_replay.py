"""Replay: the base model's conversations, their file, and their term in a training step."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest
import torch
from chat_families import FAMILIES
from published_models import save_published
from scipy.special import xlogy
from structlog.testing import capture_logs
from tiny_models import LLAMA_ORDER, PLAN, random_adapter, tiny_llama

from raflora.common.lora.adapter import initial_adapter
from raflora.common.reports.preprocessing import PLAIN_TEXT, TEMPLATE, Preprocessing
from raflora.worker.adapter_files.prompting import prompt_format_of
from raflora.worker.config import ModelConfig
from raflora.worker.data.records.conversations import Instruction
from raflora.worker.device import footprint
from raflora.worker.scoring.general_questions import QUESTIONS, mentions_a_question
from raflora.worker.trainer.checkpoint_files import CheckpointFiles
from raflora.worker.trainer.general_chat import general_chat, site_chat
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.replay.source import ReplaySource
from raflora.worker.trainer.replay.writing import _Turns
from raflora.worker.trainer.replay_term import Conversations
from raflora.worker.trainer.tasks.language.logit_tiles import logit_scaling
from raflora.worker.trainer.tasks.language.objective import LanguageCollator
from raflora.worker.trainer.tasks.language.passes import GPU, Room, batches_of
from raflora.worker.trainer.tasks.language.targets import loss_on_targets
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import REPLAY_FILE

pytestmark = [pytest.mark.torch, pytest.mark.search]
EXAMPLES = [{"input_ids": [*range(n, n + 60)], "labels": [*range(n, n + 60)]} for n in range(10, 22)]


def source_in(folder, order=LLAMA_ORDER, **settings):
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True, **settings), order)
    write_adapter(model, random_adapter(model.spec, 4), scaling=1.0)
    return ReplaySource(model, general_chat(model, tokenizer_in(folder)), "ada", EXAMPLES)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return source_in(save_published(tmp_path_factory.mktemp("base"), "llama", max_position_embeddings=8192))


@pytest.fixture(scope="module")
def written(source):
    return source.write()


def trained(source, replay, plan=PLAN, report=lambda *_: None, **more):
    model = source.model
    write_adapter(model, initial_adapter(model.spec, 4, 0), scaling=1.0)
    collator = LanguageCollator(source.chat.tokenizer)
    options = TrainingOptions(replay=replay, **more)
    outcome = train(model, EXAMPLES, plan, collator=collator, report=report, options=options)
    return np.concatenate([each.lora_B.ravel() for each in read_adapter(model).modules.values()]), outcome.metrics


def divergence(model, conversations):
    """Return the weighted mean of the KL divergences. The loss leaves out the base model's entropy."""
    texts = conversations.texts(list(range(len(conversations))), 1.0)
    ((inputs, targets),) = batches_of(
        texts, model.base, replace(GPU, fixed_tokens=10**6), room=Room(99), shares_tokens=True
    )
    weights = np.column_stack([targets.weights, targets.rest]).astype(np.float64)
    entropy = -xlogy(weights, weights / weights.sum(axis=1, keepdims=True)).sum()
    return loss_on_targets(model.live, inputs, targets, model.device)[0] - entropy


def distance(source, conversations):
    with evaluation_mode(source.model.live):
        return divergence(source.model, conversations).item()


@pytest.mark.parametrize("family", ["llama", "gemma2", "qwen3_5"])
def test_the_targets_are_the_base_models_even_if_an_adapter_is_loaded(tmp_path, family):
    source = source_in(save_published(tmp_path, family))
    written = source.write()
    assert distance(source, written) > 0.01
    write_adapter(source.model, initial_adapter(source.model.spec, 4, 0), scaling=1.0)
    assert distance(source, written) == pytest.approx(0, abs=1e-4)


@pytest.mark.parametrize(
    "settings", [{}, {"gradient_checkpointing": True}, {"dtype": "bfloat16", "quantization": "4bit"}], ids=str
)
def test_replay_keeps_the_model_nearer_to_its_base(source, settings):
    source = source_in(source.model.folder, **settings)
    written = source.write()
    plan = replace(PLAN, local_steps=16)
    trained(source, None, plan)
    without = distance(source, written)
    trained(source, written, plan)
    assert distance(source, written) < 0.9 * without


def test_the_update_does_not_depend_on_the_micro_batch(source, written):
    np.testing.assert_allclose(trained(source, written, memory_batch=1)[0], trained(source, written)[0], atol=1e-4)


@pytest.mark.parametrize(
    ("family", "settings"), [("llama", {}), ("gemma2", {"gradient_checkpointing": True}), ("qwen3_5", {})], ids=str
)
def test_tiles_of_logits_give_the_same_term_and_gradient(tmp_path, monkeypatch, family, settings):
    source = source_in(save_published(tmp_path, family), **settings)
    written = source.write()[[0, 1]]
    live = source.model.live.train()
    heights = []
    head = source.model.base.get_output_embeddings()
    logit_scaling(source.model.base)
    project = head.forward
    head.forward = lambda states: heights.append(len(states)) or project(states)

    def computed():
        heights.clear()
        term = divergence(source.model, written)
        trained = [each for each in live.parameters() if each.requires_grad]
        return term, torch.cat([each.ravel() for each in torch.autograd.grad(term, trained)])

    whole = computed()
    assert max(heights) > 3
    monkeypatch.setattr(footprint, "MAX_LOGITS_BYTES", 3 * 4 * len(head.weight))
    torch.testing.assert_close(computed(), whole, rtol=1e-3, atol=1e-4)
    assert max(heights) == 3


def test_a_model_that_is_sure_of_a_listed_token_is_still_pulled_toward_the_rest(tmp_path):
    model = source_in(save_published(tmp_path, "llama")).model
    head = model.base.get_output_embeddings()
    head.bias = torch.nn.Parameter(60.0 * (torch.arange(len(head.weight)) == 3))
    half = Conversations(torch.tensor([[5, 6]]), torch.tensor([[[3]]]), torch.tensor([[[0.5]]]), torch.tensor([[True]]))
    divergence(model, half).backward()
    assert head.bias.grad[3] == pytest.approx(0.5)


def test_replay_is_not_in_the_reported_loss(source, written):
    plan = replace(PLAN, local_steps=1)
    of_another_model = replace(written, probabilities=written.probabilities / 9)
    assert trained(source, of_another_model, plan)[1] == trained(source, None, plan)[1]


def test_a_resumed_training_arrives_at_the_same_update(source, written, tmp_path):
    def interrupt(step, *_):
        if step == 2:
            raise InterruptedError

    def checkpoints():
        return CheckpointFiles(tmp_path, 1e-9, lambda: "data")

    with pytest.raises(InterruptedError):
        trained(source, written, checkpoints=checkpoints(), report=interrupt)
    steps = []
    resumed, _ = trained(source, written, checkpoints=checkpoints(), report=lambda step, *_: steps.append(step))
    assert steps == [2, 3]
    np.testing.assert_array_equal(resumed, trained(source, written)[0])


def test_the_conversations_are_written_once_unless_they_are_damaged_or_of_another_prompt(source, written, tmp_path):
    other_site = replace(source, site="bob")
    source.stored_in(tmp_path)
    assert torch.equal(other_site.stored_in(tmp_path).tokens, written.tokens)
    content = (tmp_path / REPLAY_FILE).read_bytes()
    for damaged in (b"", content[:-9], content[:-1] + bytes([content[-1] ^ 1])):
        (tmp_path / REPLAY_FILE).write_bytes(damaged)
        assert not torch.equal(other_site.stored_in(tmp_path).tokens, written.tokens)
    chat = general_chat(source.model, source.chat.tokenizer, "Be brief.")
    assert "Be brief." in chat.tokenizer.decode(replace(source, chat=chat).stored_in(tmp_path).tokens[0])


def test_the_time_limit_ends_the_writing_and_is_reported(source):
    with capture_logs() as logs:
        assert 0 < len(replace(source, max_seconds=0).write(batch=4)) <= 4
    assert [(each["written"], each["of"]) for each in logs if each["log_level"] == "warning"] == [(4, 32)]


def test_a_conversation_with_a_question_of_the_check_is_left_out(source):
    assert all(mentions_a_question(each.text) for each in QUESTIONS)
    assert mentions_a_question("Name France's capital.")
    for country, count in (("Peru", 32), ("France", 0)):
        chat = replace(source.chat, before_answer=f" The capital of {country}? ")
        assert len(replace(source, chat=chat, examples=[{"input_ids": [0] * 90}]).write()) == count


@pytest.mark.parametrize("family", [name for name in FAMILIES if name != "SmolVLM"])
def test_a_general_question_is_asked_in_each_familys_template(source, family):
    tokenizer = FAMILIES[family].tokenizer()
    chat = general_chat(source.model, tokenizer, "Be brief.")
    asked = [{"role": "user", "content": "Why?"}]
    expected = tokenizer.apply_chat_template(asked, add_generation_prompt=True, enable_thinking=False, tokenize=False)
    assert "Be brief." in chat.beginning
    prompt = tokenizer.decode(chat.prompt("Why?"))
    assert expected[expected.index("Why?") :] in prompt
    assert prompt.endswith(FAMILIES[family].answer.partition("{}")[0].rstrip(" ")), "the answer's text comes next"


@pytest.mark.parametrize("family", ["Llama 3.1", "Mistral v0.3", "gpt-oss"])
def test_a_question_without_punctuation_ends_at_its_templates_own_mark(source, family):
    chat = general_chat(source.model, FAMILIES[family].tokenizer())
    turns = _Turns(chat, Random(1))  # noqa: S311
    wanted = iter(chat.tokens(" x" + chat.before_answer))
    written = []
    while not turns.is_answering:
        written.append(turns.next_token([0 if turns._given else next(wanted)], [1.0]))
    assert chat.tokenizer.decode(written).endswith(" x" + chat.before_answer)


def test_records_without_the_chat_template_are_replayed_in_their_own_format(source):
    used = Preprocessing(prompt_format=TEMPLATE, prompt_template="Q: {prompt}\nA:")
    chat = site_chat(source.model, source.chat.tokenizer, used, "Be brief.")
    tokens = Tokens(chat.tokenizer, source.model.folder)
    asked = prompt_format_of(used, "Be brief.").full_template.format(prompt="Why?")
    assert chat.prompt("Why?") == tokens.of_prompt(Instruction(asked, ""), "")
    assert "\nA:" in chat.tokenizer.decode(replace(source, chat=chat).write().tokens[0])
    bare = site_chat(source.model, chat.tokenizer, Preprocessing(prompt_format=TEMPLATE))
    assert len(replace(source, chat=replace(bare, beginning="")).write())
    assert site_chat(source.model, chat.tokenizer, Preprocessing(prompt_format=PLAIN_TEXT)) == source.chat


@pytest.mark.parametrize("lack", [{"chat_template": False}, {"longest": 32}], ids=str)
def test_a_model_without_a_template_or_without_room_is_no_chat_model(tmp_path, lack):
    assert source_in(tiny_llama(tmp_path, **lack)).chat is None
