"""The worker's gRPC client, transfers and retries."""
