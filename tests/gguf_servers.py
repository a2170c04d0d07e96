"""llama.cpp and Ollama on a loopback port, and GGUF base models of the families that --with-base does not write."""

import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import pytest
from safetensors.numpy import load_file

from raflora.cli.results.llama_cpp.base_file import add_sizes, add_vocabulary
from raflora.cli.results.llama_cpp.layouts import Layout, layout_of
from raflora.worker.adapter_files.layer_names import loaded_name, text_only_name


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def request(port: int, path: str, body: Any = None) -> Any:
    """Return a server's answer. curl retries while the server starts."""
    command = ["curl", "-sS", "--fail", "--noproxy", "*", "--retry", "60", "--retry-delay", "1", "--retry-connrefused"]
    data = [] if body is None else ["--data", json.dumps(body), "--header", "Content-Type: application/json"]
    return json.loads(subprocess.check_output([*command, *data, f"http://127.0.0.1:{port}{path}"]))


@contextmanager
def running(command: Sequence[str], environment: Mapping[str, str] = os.environ) -> Iterator[None]:
    if not shutil.which(command[0]):
        pytest.skip(f"{command[0]} is not installed")
    with subprocess.Popen(command, env=environment) as server:
        try:
            yield
        finally:
            server.terminate()


@contextmanager
def llama_server(command: Sequence[str]) -> Iterator[int]:
    port = free_port()
    with running([*command, "--port", str(port), "--threads", "1", "--ctx-size", "256", "--parallel", "1"]):
        request(port, "/health")
        yield port


def write_other_base(folder: Path, path: Path) -> None:
    """Write a tiny Gemma or Qwen3.5. Its order is right if llama.cpp then computes as transformers does."""
    layout = layout_of(json.loads((folder / "config.json").read_text()))
    architecture = next(key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == layout.architecture)
    names = gguf.get_tensor_name_map(architecture, 2)
    with closing(gguf.GGUFWriter(path, layout.architecture)) as writer:
        add_sizes(writer, layout)
        add_vocabulary(writer, folder, layout.size("vocab_size"))
        if layout.architecture == "qwen35":
            _add_linear_attention(writer)
        for stored, values in load_file(folder / "model.safetensors").items():
            key = text_only_name(loaded_name(stored)).replace("dt_bias", "dt_proj.bias")
            if name := names.get_name(key, try_suffixes=(".weight", ".bias")):
                writer.add_tensor(name, np.ascontiguousarray(_converted(key, values, layout)))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()


def _add_linear_attention(writer: gguf.GGUFWriter) -> None:
    writer.add_ssm_conv_kernel(4)
    writer.add_ssm_state_size(16)
    writer.add_ssm_group_count(2)
    writer.add_ssm_time_step_rank(6)
    writer.add_ssm_inner_size(96)
    writer.add_full_attention_interval(2)
    writer.add_rope_dimension_count(8)
    writer.add_rope_dimension_sections([2, 1, 1, 0])


def _converted(key: str, values: Any, layout: Layout) -> Any:
    layer = key.rpartition(".")[0]
    if layer.endswith("norm"):
        return values if "linear_attn" in layer else values + 1
    if layer.endswith("conv1d"):
        return values[layout.rows("in_proj_qkv", len(values)), 0]
    if values.ndim == 1:
        by_head = values[layout.rows("in_proj_a", len(values))]
        return -np.exp(by_head) if key.endswith("A_log") else by_head
    return values[layout.rows(layer, len(values))][:, layout.columns(layer, values.shape[1])]
