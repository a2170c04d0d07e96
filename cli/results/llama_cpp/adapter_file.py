"""A LoRA adapter as a GGUF file."""

from contextlib import closing
from pathlib import Path

import numpy as np
from gguf import GGUFType, GGUFWriter, Keys

from raflora.cli.results.llama_cpp.layouts import Layout, gguf_name
from raflora.common.lora.adapter import Adapter


def write_adapter(path: Path, adapter: Adapter, scaling: float, layout: Layout) -> None:
    """Write the factors in float32. Raises Failed for a layer that the layout does not have."""
    with closing(GGUFWriter(path, layout.architecture)) as writer:
        writer.add_type(GGUFType.ADAPTER)
        writer.add_string(Keys.Adapter.TYPE, "lora")
        # llama.cpp always divides alpha by the rank, so PEFT's lora_alpha would be wrong with rsLoRA.
        writer.add_float32(Keys.Adapter.LORA_ALPHA, scaling * adapter.rank)
        for layer, factors in sorted(adapter.modules.items()):
            name = gguf_name(layer)
            lora_A = factors.lora_A[:, layout.columns(layer, factors.lora_A.shape[1])]
            lora_B = factors.lora_B[layout.rows(layer, len(factors.lora_B))]
            writer.add_tensor(f"{name}.lora_a", np.ascontiguousarray(lora_A, np.float32))
            writer.add_tensor(f"{name}.lora_b", np.ascontiguousarray(lora_B, np.float32))
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
