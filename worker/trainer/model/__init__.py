"""The frozen base model, its LoRA layers, and the frozen remainder of the global adapter."""
