"""The Load request: the base model, the site's data, and what the agent is told of them."""

import gc
from contextlib import nullcontext
from dataclasses import replace
from math import ceil
from pathlib import Path

from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.peft_format import with_chat_template
from raflora.worker.adapter_files.prompting import Prompting, prompt_format_of
from raflora.worker.config import WorkerConfig, client_id_of
from raflora.worker.trainer import launched
from raflora.worker.trainer.activation_cache import MAX_BYTES, UNASKED_BYTES, frozen_states_of, keep_frozen
from raflora.worker.trainer.data_loading import identifiers_of, load_site_data, on_cpu, search_before_loading
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS
from raflora.worker.trainer.dp.trial import needs_single_examples
from raflora.worker.trainer.flashcard_deck import deck_of
from raflora.worker.trainer.general_chat import can_be_checked, site_chat
from raflora.worker.trainer.handlers.link import AgentLink
from raflora.worker.trainer.handlers.session import Session
from raflora.worker.trainer.measuring.fact_check import site_questions
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.model.base_model import DIGEST_FILE, device_of
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.model.preprocessing import preprocessing_digests, with_chat_default
from raflora.worker.trainer.out_of_memory import MicroBatch, load_within_memory
from raflora.worker.trainer.progress import memory_bytes
from raflora.worker.trainer.replay.source import ReplaySource, log_limits
from raflora.worker.trainer_protocol import Load, Loaded, ModelOrder


def load(config: WorkerConfig, request: Load, link: AgentLink) -> tuple[Session, Loaded]:
    """Load the model and the data. Return them with their description."""
    order = request.order
    group = link.group or SINGLE_PROCESS
    config, asked = launched.process_settings(config, link.group)
    is_private = config.policy.privacy is not None and not config.evaluator
    search_before_loading(config, request)
    model = load_within_memory(
        lambda: load_model(
            config.model,
            order,
            launched.sharding_of(asked, link.group),
            is_private=is_private or order.has_noised_sums,
            digest_cache=config.state_dir / DIGEST_FILE if _takes_turns(config) else None,
        ),
        lora_rank=order.lora_rank,
        device=config.model.device,
    )
    if is_private:  # before the agent records anything in the privacy ledger
        config = _tried_for_privacy(config, model, order)
    launched.log_ignored_options(asked, model, link.group)
    base_folder = model.folder
    model.folder = with_chat_template(model.folder, order.chat_template, config.state_dir / "tokenizer")
    config = with_chat_default(config, order, model.folder)
    preparation, data, records = load_site_data(config, model, request, is_first=group.is_first)
    token_layers = tuple(sorted(model.token_layers)) if request.lists_token_layers else None
    # A private step computes each record by itself, and a worker that takes turns would fill the cache in each.
    if group.size == 1 and not (is_private or order.has_noised_sums or _takes_turns(config)):
        model.frozen_states = frozen_states_of(model, data, MAX_BYTES if config.model.keep_frozen else UNASKED_BYTES)
    if config.model.keep_frozen and model.frozen_states is None:
        preparation, data = keep_frozen(model, preparation, data, group.size)
    session = Session(
        config,
        model,
        preparation,
        data,
        records,
        order.seed,
        training=MicroBatch(config.batch_size, halvings=request.halvings),
        evaluating=MicroBatch(halvings=request.halvings),
        identifiers=identifiers_of(on_cpu(config), request),
        link=link,
        generating=MicroBatch(halvings=request.halvings),
        halvings=request.halvings,
        has_reference=order.has_reference,
    )
    _add_chat(session, request, base_folder)
    # Freeze the long-lived objects, so that later collections of garbage do not scan them.
    gc.collect()
    gc.freeze()
    return session, _loaded(session, request, token_layers)


def _loaded(session: Session, request: Load, token_layers: tuple[str, ...] | None) -> Loaded:
    config = session.config
    model = session.model
    data = session.data
    num_tested = len(data.scored_items(model.task.name))
    return Loaded(
        base_model_digest=model.base_model_digest,
        modules=tuple((m.name, m.out_features, m.in_features) for m in model.spec.modules),
        tensors=tuple((t.name, t.shape) for t in model.spec.tensors),
        num_examples=num_tested if config.evaluator else data.num_examples,
        device=str(model.device),
        memory_bytes=memory_bytes(model.device),
        num_test_examples=num_tested,
        reading=preprocessing_digests(model, config.data.image_size),
        class_counts=data.class_counts,
        summary=data.summary,
        preprocessing=data.preprocessing,
        opt_outs=data.opt_outs,
        num_records=data.count_units(per_person=False),
        num_groups=data.count_units(per_person=True),
        batched_examples=_batched_examples(session, request.batch_size) if request.batch_size else 0,
        token_layers=token_layers,
        is_chat_model=session.is_checked,
        prompting=_pin_prompting(session, request),
    )


def _add_chat(session: Session, request: Load, base_folder: Path) -> None:
    """Add a chat model's format, the flashcards, and the conversations if the federation uses replay."""
    config = session.config
    data = session.data
    tokenizer = getattr(session.preparation, "tokenizer", None)
    chat = site_chat(session.model, tokenizer, data.preprocessing, config.data.system_message, data.prompt_defaults)
    session.chat = chat
    session.is_checked = chat is not None and can_be_checked(session.model, tokenizer, base_folder)
    session.questions = site_questions(config.data, session.model, session.preparation, chat)
    asked = prompt_format_of(data.preprocessing, config.data.system_message, data.prompt_defaults)
    session.flashcards = deck_of(data.references.flashcards, session.model, tokenizer, data.preprocessing, asked)
    if not request.uses_replay or config.evaluator:
        return
    log_limits(is_chat_model=chat is not None, is_noised=bool(config.policy.privacy or request.order.has_noised_sums))
    if chat is None:
        return
    source = ReplaySource(session.model, chat, client_id_of(config.name), data.train, session.group)
    if request.initial_adapter:
        session.replay_source = replace(source, initial_adapter=request.initial_adapter)
    else:
        session.write_conversations(source)


def _batched_examples(session: Session, batch_size: int) -> int:
    """Return Loaded.batched_examples. Packing makes fewer examples than there are records, and documents more."""
    data = session.data
    if len(data.train) == data.num_examples:
        return 0
    return batch_size * ceil(len(data.train) / session.examples_per_batch(batch_size))


def _pin_prompting(session: Session, request: Load) -> Prompting | None:
    """Return how a language model is asked, and make its answers end at any recorded stop tokens."""
    if not task_spec(task := session.model.task.name).is_language_model:
        return None
    from raflora.worker.prediction.pinning import pinned  # noqa: PLC0415

    if request.answer_ends:
        session.model.base.generation_config.eos_token_id = list(request.answer_ends.values())
    data = session.data
    asked = prompt_format_of(data.preprocessing, session.config.data.system_message, data.prompt_defaults)
    return pinned(Prompting(asked=asked, answer_ends=request.answer_ends), session.model.folder, task)


def _tried_for_privacy(config: WorkerConfig, model: AdaptedModel, order: ModelOrder) -> WorkerConfig:
    """Try the model on synthetic inputs, and return the settings that it allows. Raises NotPrivate or OutOfMemory."""
    with head_frozen(model) if order.has_noised_sums or order.computes_head else nullcontext():
        is_single = load_within_memory(
            lambda: needs_single_examples(model, config.data), lora_rank=order.lora_rank, device=config.model.device
        )
    # The cache of the frozen layers is filled in batches.
    keeps_frozen = config.model.keep_frozen and not is_single
    return config.model_copy(update={"model": config.model.model_copy(update={"keep_frozen": keeps_frozen})})


def _takes_turns(config: WorkerConfig) -> bool:
    """Return whether the worker may have to load the model in each turn."""
    return config.turns.wait == "always" or (config.turns.wait == "gpu" and device_of(config.model).type == "cuda")
