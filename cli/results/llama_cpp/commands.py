"""The commands for llama.cpp and Ollama, and Ollama's Modelfile. This module only generates text."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from raflora.cli.results.origin import Origin
from raflora.cli.results.vllm import example_request, served_name
from raflora.cli.support.formatting import plain
from raflora.worker.peft_format import CHAT_TEMPLATE_FILE

ADAPTER_FILE = "adapter.gguf"
BASE_FILE = "base.gguf"
MERGED_FILE = "merged.gguf"
MODELFILE = "Modelfile"
_TEMPORARY_FILE = "merging.gguf"
_PORT = 8080  # llama-server's default


def conversion_lines(folder: Path, base_model: str, *, can_write_base: bool) -> list[str]:
    """Return the command that makes the base model's GGUF file, from a folder or a Hub ID."""
    local = Path(base_model).expanduser()
    source = [local.absolute()] if local.is_dir() else ["--remote", base_model]
    other_way = ", or export again with --with-base" if can_write_base else ""
    return [
        f"# Convert the base model with the script in llama.cpp's repository{other_way}:",
        _command("python", "convert_hf_to_gguf.py", *source, "--outtype", "f16", "--outfile", folder / BASE_FILE),
    ]


def serving_lines(folder: Path, origin: Origin, server_options: Sequence[str], *, has_template: bool) -> list[str]:
    """Return the commands that serve the folder, with an example request. `has_template`: the Modelfile has one."""
    name = served_name(folder.name)
    files = ["--model", folder / BASE_FILE, "--lora", _list_item(folder / ADAPTER_FILE)]
    template = ["--chat-template-file", folder / CHAT_TEMPLATE_FILE] if origin.chat_template else []
    return [
        "# Serve it with llama.cpp:",
        _command("llama-server", *files, "--jinja", *template, *server_options),
        example_request(name, origin.asked, port=_PORT),
        "# Or merge the two files for Ollama:",
        _command("llama-export-lora", *files, "--output", folder / (_TEMPORARY_FILE if has_template else MERGED_FILE)),
        *(_template_removal(folder) if has_template else ()),
        _command("ollama", "create", name, "--file", folder / MODELFILE),
        _command("ollama", "run", name),
    ]


def modelfile(origin: Origin, template: str) -> str:
    """Return a Modelfile for the merged file. Ollama's ADAPTER instruction works only in some of its releases."""
    lines = [f"FROM ./{MERGED_FILE}"]
    if template:
        lines.append(f'TEMPLATE """{template}"""')
    lines += [f'PARAMETER stop "{end}"' for end in origin.answer_ends if end.isprintable() and '"' not in end]
    lines.append("PARAMETER repeat_penalty 1")
    return "\n".join(lines) + "\n"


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
