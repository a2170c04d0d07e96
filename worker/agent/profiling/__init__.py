"""Memory profiling that finds the LoRA rank a device can train."""
