"""The worker: a gRPC agent that never imports torch, and its trainer process (worker/trainer)."""
