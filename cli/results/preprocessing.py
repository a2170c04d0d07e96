"""An export's preprocessing as Python code for stock libraries, as text, and in the files of a merged model."""

import json
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

from raflora.cli.results.origin import Origin
from raflora.cli.support.formatting import plain
from raflora.common.reports.preprocessing import PLAIN_TEXT, TEMPLATE, UNKNOWN_PARTS, Preprocessing, parts_in_words
from raflora.common.tasks import SEQ2SEQ, Input, Target, task_spec, whisper_suppression
from raflora.worker.adapter_files.peft_format import write_chat_template
from raflora.worker.adapter_files.prompting import PromptFormat

_WITH_CONTEXT = "  # put a context after the prompt and an empty line"
_QUESTION = "RafloraQuestion"


def encoding_lines(origin: Origin) -> list[str]:
    """Return the code of `encode`, which prepares one input as in training. It uses `tokenizer` or `processor`.

    Every line is a whole statement, so that the code can be pasted whatever its indentation.
    """
    used = origin.preprocessing
    spec = task_spec(origin.task)
    if used is None or not spec.processor or spec.input is Input.AUDIO:
        return []
    if spec.input is Input.IMAGE:
        return list(_image_lines(used))
    asked = origin.asked or PromptFormat(chat=False, prompt_template=used.prompt_template or "{prompt}")
    if spec.is_vision_language:
        return list(_image_text_lines(used, asked.full_system_message))
    options = f"truncation=True, max_length={used.max_length}, return_tensors='pt'"
    if spec.input is Input.PROMPT:
        tokens = _prompt_tokens(used, asked, options if spec.is_encoder_decoder else "return_tensors='pt'")
        return [f"def encode(prompt): return {tokens}{_WITH_CONTEXT if used.has_context else ''}", *_option_lines(used)]
    if spec.target is Target.TAGS:
        return [
            f"def chunks(text): return tokenizer(text, {options}, return_overflowing_tokens=True, padding=True)",
            "def encode(text): return {k: v for k, v in chunks(text).items() if k in ('input_ids', 'attention_mask')}",
            "# encode gives one row per chunk of a long text; a word has the tag of its first token",
            "# unlike training, encode does not rewrite text without spaces or unknown tokens; raflora predict does",
        ]
    texts = "text, text_pair" if used.text_pair else "text"
    return [f"def encode({texts}): return tokenizer({texts}, {options})"]


def processor_options(origin: Origin) -> dict[str, Any]:
    """Return the arguments with which a vision-language model's processor has the resolution of training."""
    return dict(json.loads((origin.preprocessing and origin.preprocessing.processor_options) or "{}"))


def describe_preprocessing(used: Preprocessing | None) -> str:
    """Return the preprocessing, except for the prompt format, in words."""
    if used is None:
        return ""
    parts = [f"at most {used.max_length} tokens"] if used.max_length else []
    parts += ["two texts per record"] if used.text_pair else []
    parts += [f"images of {used.image_size} x {used.image_size} pixels"] if used.image_size else []
    if used.image_range:
        black, white = used.image_range
        parts.append(f"in images of more than 8 bits, {black:g} is black and {white:g} is white")
    return "; ".join(parts)


def preprocessing_warnings(origin: Origin) -> Iterator[str]:
    """Yield what a user must know to give the model the input that it was trained on."""
    if origin.preprocessing_differs:
        yield (
            f"warning: the sites differ in {', '.join(map(plain, origin.preprocessing_differs))}; an export has at "
            "most one value per setting (the one last reported for the most training examples, or the prompt format "
            "from --worker), so it may not reproduce every site's metrics"
        )
    used = origin.preprocessing
    if used is not None and used.prompt_format in (TEMPLATE, PLAIN_TEXT) and task_spec(origin.task).is_language_model:
        yield "note: this model was not trained through a chat template; prompt it as the code above does"
    if lacking := lacking_parts_note(origin):
        yield lacking
    if origin.defaults.system_message or origin.defaults.tools:
        yield "note: this folder quotes the system message or tools of the training records, without any noise"
    if origin.defaults.varying:
        yield f"warning: {plain(varying_note(origin))}"
    if origin.asked and origin.asked.chat and not origin.answer_ends:
        yield "warning: the stop tokens are unknown, so answers may not end; pass --model FOLDER, with raflora[worker]"


def lacking_parts_note(origin: Origin) -> str:
    """Say how the prompts behind the federation's scores differ from those of this export, or return ""."""
    used = origin.preprocessing
    if (
        origin.site_adapter
        or not task_spec(origin.task).is_language_model
        or (used and used.prompt_format == PLAIN_TEXT)
    ):
        return ""
    parts = used.parts if used else {UNKNOWN_PARTS}
    own = origin.asked.parts if origin.asked else set()
    remedy = "ask a site for them, or export at a site with --worker SITE.toml"
    if lacking := parts_in_words(parts - own):
        return (
            f"warning: the sites trained and scored this model with their {lacking}, which this export lacks; without "
            f"them, its answers can be far worse than the scores: {remedy}"
        )
    if given := parts_in_words(own):
        return f"note: this export has one site's {given}, but the federation's scores are for each site's own"
    if UNKNOWN_PARTS in parts and origin.is_evaluated:
        return (
            "note: not every site has said whether its prompts have a system message or tools; if they have, the "
            f"federation's scores hold only with them: {remedy}"
        )
    return ""


def varying_note(origin: Origin) -> str:
    """Say what a question must bring itself."""
    return f"the training records have different {' and '.join(origin.defaults.varying)}, so give each question its own"


def write_template_with_defaults(folder: Path, origin: Origin) -> None:
    """Make a merged model's chat template add the system message, tools and variables that a request lacks."""
    asked = origin.asked
    if asked is None or not origin.chat_template or task_spec(origin.task).is_vision_language:
        return
    rules = {f"{name} is not defined": f"{name} = {value!r}" for name, value in origin.template_variables.items()}
    if asked.defaults.tools:
        rules["not tools"] = f"tools = {list(asked.defaults.tools)!r}"
    if system := asked.full_system_message:
        lacks_it = "messages and messages[0].role == 'user'"
        lacks_it += f" and {system!r} not in messages[0].content" if asked.joins_system_message else ""
        rules[lacks_it] = f"messages = {_messages_code(asked, 'messages[0].content')} + messages[1:]"
    statements = (f"{{% if {condition} %}}{{% set {value} %}}{{% endif %}}" for condition, value in rules.items())
    write_chat_template(folder, "".join(statements) + origin.chat_template)


def write_into_merged(folder: Path, origin: Origin) -> None:
    """Make the tokenizer or image processor of a merged model truncate or resize as in training."""
    used = origin.preprocessing
    spec = task_spec(origin.task)
    if spec.input is Input.AUDIO and (path := folder / "generation_config.json").is_file():
        settings = json.loads(path.read_text(encoding="utf-8"))
        language = {"language": origin.labels[0], "task": "transcribe"} if settings.get("is_multilingual") else {}
        _update(path, language | whisper_suppression(settings))
    if origin.task == SEQ2SEQ and origin.labels:
        _update(folder / "tokenizer_config.json", {"src_lang": origin.labels[0], "tgt_lang": origin.labels[-1]})
    if used is None:
        return
    # A language model's length is not limited, because its answers may be longer than those in training.
    if spec.input is Input.TEXT:
        _update(folder / "tokenizer_config.json", {"model_max_length": used.max_length})
    if spec.input is Input.IMAGE and used.image_size:
        _update(folder / "preprocessor_config.json", _sizes(used))
        _update(folder / "processor_config.json", _sizes(used), section="image_processor")
    if options := processor_options(origin):
        of_processor = {name: options.pop(name) for name in options.keys() & {"image_seq_len"}}
        _update(folder / "preprocessor_config.json", options)
        _update(folder / "processor_config.json", options, section="image_processor")
        _update(folder / "processor_config.json", of_processor)


def _update(path: Path, changes: dict[str, Any], section: str = "") -> None:
    if path.is_file():
        settings = json.loads(path.read_text(encoding="utf-8"))
        (settings.get(section, {}) if section else settings).update(changes)
        path.write_text(json.dumps(settings, indent=2) + "\n", encoding="utf-8")


def _sizes(used: Preprocessing) -> dict[str, dict[str, int]]:
    square = {"height": used.image_size, "width": used.image_size}
    if used.image_crop:
        return {"size": {"shortest_edge": used.image_size}, "crop_size": square}
    return {"size": square} if used.image_size else {}


def _image_lines(used: Preprocessing) -> Iterator[str]:
    image = yield from _reading_lines(used)
    sizes = "".join(f", {name}={size!r}" for name, size in _sizes(used).items())
    yield f"def encode(image): return processor({image}{sizes}, return_tensors='pt')"


def _image_text_lines(used: Preprocessing, system: str) -> Iterator[str]:
    image = yield from _reading_lines(used)
    template = used.prompt_template
    question = f"prompt or {template!r}" if template else "prompt"
    if "{prompt}" in template:
        question = f"{template!r}.replace('{{prompt}}', prompt)"
    yield f"def shown(image): return dict(type='image', image={image})"
    yield "def parts(text, images): return [*map(shown, images), *([dict(type='text', text=text)] if text else [])]"
    first = f"dict(role='system', content=parts({system!r}, [])), " if system else ""
    yield f"def messages(prompt, images): return [{first}dict(role='user', content=parts({question}, images))]"
    options = f"add_generation_prompt=True{_variables(used)}, tokenize=True, return_dict=True, return_tensors='pt'"
    yield f"options = dict({options})"
    encode = "def encode(prompt, *images): return processor.apply_chat_template(messages(prompt, images), **options)"
    yield encode + (_WITH_CONTEXT if used.has_context else "")
    yield from _option_lines(used)
    yield "# model.generate(**encode(prompt, image))"


def _reading_lines(used: Preprocessing) -> Generator[str, None, str]:
    """Yield the functions that read a Pillow image as in training, and return their application to `image`."""
    yield "from PIL import Image, ImageOps"
    image = "ImageOps.exif_transpose(image)"
    if used.image_range:
        black, white = used.image_range
        yield "import numpy"
        levels = f"(numpy.asarray(image, float) - {black!r}) * (255 / {white - black!r})"
        yield f"def levels(image): return ({levels}).clip(0, 255).round().astype('uint8')"
        yield "def in_8_bits(image): return Image.fromarray(levels(image)) if image.mode[0] in 'IF' else image"
        image = f"in_8_bits({image})"
    yield "def on_white(im): return Image.alpha_composite(Image.new('RGBA', im.size, 'white'), im.convert('RGBA'))"
    return f"on_white({image}).convert({used.image_mode!r})"


def _prompt_tokens(used: Preprocessing, asked: PromptFormat, options: str) -> str:
    if asked.chat:
        tools = f", tools={list(asked.defaults.tools)!r}" if asked.defaults.tools else ""
        options = f"add_generation_prompt=True{_variables(used)}{tools}, return_dict=True, {options}"
        return f"tokenizer.apply_chat_template({_messages_code(asked, 'prompt')}, {options})"
    template = asked.full_template
    text = "prompt" if template == "{prompt}" else f"{template!r}.replace('{{prompt}}', prompt)"
    tokens = f"tokenizer({text}, {options})"
    return f"{{name: ids[:, :-1] for name, ids in {tokens}.items()}}" if used.strips_eos else tokens


def _messages_code(asked: PromptFormat, variable: str) -> str:
    """Return the messages that ask the question in this variable, as an expression of both Python and Jinja."""
    messages = asked.messages(_QUESTION)
    content = messages[-1]["content"]
    before = content.removesuffix(_QUESTION)
    return repr(messages).replace(repr(content), f"{before!r} + {variable}" if before else variable)


def _variables(used: Preprocessing) -> str:
    return "".join(f", {name}={value!r}" for name, value in used.template_variables.items())


def _option_lines(used: Preprocessing) -> list[str]:
    return ["# end the prompt with an empty line and one line per option: A. text"] if used.has_options else []
