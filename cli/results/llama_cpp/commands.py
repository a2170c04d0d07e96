"""The commands for llama.cpp and Ollama, and Ollama's Modelfile. This module only generates text."""

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.results.origin import Origin
from raflora.cli.results.vllm import example_request, served_name
from raflora.cli.support.formatting import plain
from raflora.worker.adapter_files.peft_format import CHAT_TEMPLATE_FILE

ADAPTER_FILE = "adapter.gguf"
BASE_FILE = "base.gguf"
MERGED_FILE = "merged.gguf"
MODELFILE = "Modelfile"
_TEMPORARY_FILE = "merging.gguf"
_GREEDY = ("--temp", "0", "--repeat-penalty", "1")
_OLLAMA_CONTEXT = 2048  # the least default among its releases; it cuts a longer prompt silently
_PORT = 8080  # llama-server's default
_ADDS_START = "tokenizer.ggml.add_bos_token"
_ADDS_END = "tokenizer.ggml.add_eos_token"


@dataclass(frozen=True)
class ServedFormat:
    """What makes the servers give the model the prompts of training."""

    template: str = ""  # of the Modelfile
    options: Sequence[str] = ()  # of llama-server
    adds_start: bool | None = None  # whether a server must put the start token before a prompt; None if unknown
    corrects_start: bool = False  # a converted base model adds one that training did not have


def conversion_lines(folder: Path, base_model: str, *, can_write_base: bool) -> list[str]:
    """Return the command that makes the base model's GGUF file, from a folder or a Hub ID."""
    local = Path(base_model).expanduser()
    source = [local.absolute()] if local.is_dir() else ["--remote", base_model]
    other_way = ", or export again with --with-base" if can_write_base else ""
    return [
        f"# Convert the base model with the script in llama.cpp's repository{other_way}:",
        _command("python", "convert_hf_to_gguf.py", *source, "--outtype", "f16", "--outfile", folder / BASE_FILE),
    ]


def serving_lines(folder: Path, origin: Origin, served: ServedFormat) -> list[str]:
    """Return the commands that serve the folder, with an example request."""
    has_template = bool(served.template)
    name = served_name(folder.name)
    files = ["--model", folder / BASE_FILE, "--lora", _list_item(folder / ADAPTER_FILE)]
    template = ["--chat-template-file", folder / CHAT_TEMPLATE_FILE] if origin.chat_template else []
    return [
        "# Serve it with llama.cpp:",
        _command(
            "llama-server", *files, "--jinja", *template, *served.options, *_GREEDY, *_token_overrides(origin, served)
        ),
        example_request(name, origin.asked, port=_PORT),
        "# Or merge the two files for Ollama:",
        _command("llama-export-lora", *files, "--output", folder / (_TEMPORARY_FILE if has_template else MERGED_FILE)),
        *(_template_removal(folder) if has_template else ()),
        *(_start_removal(folder) if served.corrects_start else ()),
        _command("ollama", "create", name, "--file", folder / MODELFILE),
        _command("ollama", "run", name),
    ]


def modelfile(origin: Origin, template: str) -> str:
    """Return a Modelfile for the merged file. Ollama's ADAPTER instruction works only in some of its releases."""
    lines = [f"FROM ./{MERGED_FILE}"]
    if template:
        lines.append(f'TEMPLATE """{template}"""')
    if origin.asked and origin.asked.chat and (system := origin.asked.full_system_message):
        system = re.sub('"{3,}', '"', system)  # a Modelfile has no escape for the three marks that end a text
        lines.append(f'SYSTEM """{system}"""')
    lines += [f'PARAMETER stop "{end}"' for end in origin.answer_ends if end.isprintable() and '"' not in end]
    # Ollama's OpenAI endpoints set the temperature to 1 if a request names none, but leave top_k alone.
    lines += ["PARAMETER temperature 0", "PARAMETER top_k 1", "PARAMETER repeat_penalty 1"]
    if origin.preprocessing and origin.preprocessing.max_length > _OLLAMA_CONTEXT:
        lines.append(f"PARAMETER num_ctx {origin.preprocessing.max_length}")
    return "\n".join(lines) + "\n"


def _token_overrides(origin: Origin, served: ServedFormat) -> list[str]:
    """Return options that hold for any GGUF file of the base model, whatever its converter assumed."""
    ends = zip(("eot", "eom"), origin.answer_ends.values(), strict=False)
    values = [f"tokenizer.ggml.{name}_token_id=int:{token}" for name, token in ends]
    if served.adds_start is not None:
        values += [f"{_ADDS_START}=bool:{str(served.adds_start).lower()}", f"{_ADDS_END}=bool:false"]
    return ["--override-kv", ",".join(values)] if values else []


def _start_removal(folder: Path) -> list[str]:
    return [
        "# Training had no start token. This program reads only an empty value as false:",
        _command("gguf-set-metadata", folder / MERGED_FILE, _ADDS_START, "", "--force"),
    ]


def _template_removal(folder: Path) -> list[str]:
    """From 0.30 on, Ollama prefers a GGUF file's template to the Modelfile's if it mentions tools or reasoning."""
    files = folder / _TEMPORARY_FILE, folder / MERGED_FILE
    return [
        "# Remove the file's own chat template, which Ollama may use in place of the prompt format of training:",
        _command("gguf-new-metadata", *files, "--remove-metadata", "tokenizer.chat_template", "--force"),
        _command("rm", folder / _TEMPORARY_FILE),
    ]


def _list_item(path: Path) -> str:
    """Quote a path for an option that llama.cpp reads as comma-separated values."""
    text = str(path)
    return '"' + text.replace('"', '""') + '"' if "," in text else text


def _command(*words: object) -> str:
    return shlex.join(plain(str(word)) for word in words)
