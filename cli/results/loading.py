"""Python snippets that load an exported model, for every task. This module only generates text."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.results.origin import Origin
from raflora.cli.results.preprocessing import encoding_lines, processor_options
from raflora.cli.support.formatting import plain
from raflora.common.lora.target_range import output_names
from raflora.common.tasks import CUSTOM, SEQ2SEQ, WHISPER_TOKENS, Input, Target, task_spec
from raflora.worker.adapter_files.layer_names import MULTIMODAL_CLASS, are_multimodal
from raflora.worker.adapter_files.peft_format import CHAT_TEMPLATE_FILE

_NAMESPACED_ID = re.compile(r"[\w.-]+/[\w.-]+", re.ASCII)  # USER/NAME, the form of nearly every Hub model ID
FEATURES = "feature-classification"


@dataclass(frozen=True)
class ModelLocation:
    """The locations from which a snippet loads the model."""

    where: str  # a folder or Hub ID
    base_model: str  # a folder or Hub ID; unused for a merged model
    merged: bool


def is_namespaced_hub_id(name: str) -> bool:
    """Return whether the name has the form USER/NAME, so that others can load the model from the Hub."""
    return _NAMESPACED_ID.fullmatch(name) is not None


def unknown_base(name: str) -> Iterator[str]:
    """Yield a warning if the printed snippet is unlikely to find the base model under this name."""
    if not is_namespaced_hub_id(name) and not Path(name).expanduser().is_dir():
        yield (
            f"warning: the base model {plain(name)!r} is neither a local folder nor a Hub ID (USER/NAME); "
            "pass --model to set it in the code above, the model card and adapter_config.json"
        )


def loading_lines(origin: Origin, place: ModelLocation) -> list[str]:
    """Return Python lines that load the export. They need transformers and, unless the model is merged, PEFT."""
    if origin.task == CUSTOM:
        lines = ["from peft import PeftModel", f"model = PeftModel.from_pretrained(base, {plain(place.where)!r})"]
        return ["base = ...  # load the base model as your training script does", *lines]
    if not task_spec(origin.task).auto_class and origin.task != FEATURES:
        return []
    return [
        *(_merged_lines if place.merged else _adapter_lines)(origin, place),
        *_language_lines(origin),
        *encoding_lines(origin),
        *_decoding_lines(origin, "model" if place.merged else "base"),
    ]


def _language_lines(origin: Origin) -> Iterator[str]:
    """Yield the lines that select the languages of a multilingual model, as `follow_languages` does in training."""
    if origin.task == SEQ2SEQ and origin.labels:
        yield f"tokenizer.src_lang, tokenizer.tgt_lang = {plain(origin.labels[0])!r}, {plain(origin.labels[-1])!r}"
        yield "*first, last = tokenizer(text_target='').input_ids  # a multilingual model adds its language token"
        yield "start = dict(forced_bos_token_id=first[0]) if last == tokenizer.eos_token_id and first else {}"
        yield "start = dict(decoder_start_token_id=last) if type(tokenizer).__name__ == 'MBartTokenizer' else start"
        yield "model.generation_config.update(**start)"


def _decoding_lines(origin: Origin, owner: str) -> Iterator[str]:
    """Yield what a user must know to read the model's output, where it is not a class."""
    spec = task_spec(origin.task)
    if spec.is_language_model:
        options = f"do_sample=False, max_new_tokens={origin.defaults.max_new_tokens}"
        yield "from transformers import GenerationConfig  # greedy, without the base model's sampling and penalties"
        yield "ids = {k: v for k, v in model.generation_config.to_dict().items() if k.endswith('token_id')}"
        yield f"{owner}.generation_config = GenerationConfig({options}, **ids)"
    if spec.target is Target.LABEL_SET:
        yield f"# model(**{_inputs(origin)}).logits.sigmoid() holds each label's probability; a label applies above 0.5"
    if spec.target is Target.NUMBER:
        yield f"# model(**{_inputs(origin)}).logits[:, 0] is the prediction, in the target's own units"
    if spec.input is Input.AUDIO:
        yield "def encode(samples): return processor(samples, sampling_rate=16000, return_tensors='pt')  # mono, 16 kHz"
        yield "is_multilingual = getattr(model.generation_config, 'is_multilingual', False)"
        yield f"options = dict(language={plain(origin.labels[0])!r}, task='transcribe') if is_multilingual else {{}}"
        yield "# Whisper's defaults forbid characters such as / and :, which transcripts may contain"
        yield "config = model.generation_config"
        yield "def special(tokens): return [each for each in tokens or () if each >= processor.tokenizer.eos_token_id]"
        yield "options.update({k: special(getattr(config, k)) for k in ('suppress_tokens', 'begin_suppress_tokens')})"
        yield f"options['max_new_tokens'] = min({WHISPER_TOKENS}, model.config.max_target_positions - 4)"
        yield "# processor.batch_decode(model.generate(**encode(samples), **options), skip_special_tokens=True)"


def _inputs(origin: Origin) -> str:
    """Return the call that prepares one record. An export that does not record its preprocessing has no `encode`."""
    spec = task_spec(origin.task)
    used = origin.preprocessing
    record = "image" if spec.input is Input.IMAGE else "text, text_pair" if used and used.text_pair else "text"
    return f"encode({record})" if used else f"{_variable_of(spec.processor)}({record}, return_tensors='pt')"


def _merged_lines(origin: Origin, place: ModelLocation) -> list[str]:
    auto_class = _auto_class(origin)
    processor = task_spec(origin.task).processor
    where = repr(plain(place.where))
    return [
        f"from transformers import {auto_class}, {processor}",
        f"model = {auto_class}.from_pretrained({where}{_dtype_argument(origin)})",
        f"{_variable_of(processor)} = {processor}.from_pretrained({where})",
    ]


def _dtype_argument(origin: Origin) -> str:
    """The snippet loads on the CPU, where `raflora predict` uses float32. Rounding changes answers."""
    return ", dtype='float32'" if task_spec(origin.task).is_language_model else ""


def _auto_class(origin: Origin) -> str:
    spec = task_spec(origin.task)
    return MULTIMODAL_CLASS if spec.is_language_model and are_multimodal(origin.modules) else spec.auto_class


def _variable_of(processor: str) -> str:
    return "tokenizer" if processor == "AutoTokenizer" else "processor"


def _adapter_lines(origin: Origin, place: ModelLocation) -> list[str]:
    base = repr(plain(place.base_model))
    spec = task_spec(origin.task)
    outputs = output_names(origin.task, origin.labels)
    lines = ["from peft import PeftModel"]
    if origin.task == FEATURES:
        # This base model has a custom type that no Auto class supports.
        lines.append("from raflora.worker.trainer.tasks.features import FeatureClassifier  # needs raflora[worker]")
        loader = "FeatureClassifier"
    else:
        loader = _auto_class(origin)
        lines.append(f"from transformers import {loader}, {spec.processor}")
    # A trained head has the federation's labels, whereas a frozen head keeps those of the checkpoint.
    trained = outputs and origin.modules_to_save
    labels = f", num_labels={len(origin.labels)}, ignore_mismatched_sizes=True" if trained else ""
    lines.append(f"base = {loader}.from_pretrained({base}{labels}{_dtype_argument(origin)})")
    if origin.answer_ends:  # with its default EOS token, a base model may run past the answer
        lines.append(f"base.generation_config.eos_token_id = {list(origin.answer_ends.values())}")
    lines.append(f"model = PeftModel.from_pretrained(base, {plain(place.where)!r})")
    if spec.processor:
        options = "".join(f", {name}={value!r}" for name, value in processor_options(origin).items())
        lines.append(f"{_variable_of(spec.processor)} = {spec.processor}.from_pretrained({base}{options})")
    if origin.chat_template:
        lines += ["from pathlib import Path", "from transformers.utils import cached_file"]
        file = f"cached_file({plain(place.where)!r}, {CHAT_TEMPLATE_FILE!r})"
        lines.append(f"{_variable_of(spec.processor)}.chat_template = Path({file}).read_text(encoding='utf-8')")
    if spec.input is Input.TEXT and spec.target is not Target.TAGS:
        # As in training: a generative base model that is used as a classifier has no padding token.
        lines += [
            "tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token",
            "pad = getattr(base.config, 'pad_token_id', None)",
            "base.config.pad_token_id = tokenizer.pad_token_id if pad is None else pad",
        ]
    if outputs:
        lines.append(f"labels = {[plain(label) for label in outputs]!r}")
    return lines
