"""LoRA adapters: their tensors, file encoding and training plan."""
