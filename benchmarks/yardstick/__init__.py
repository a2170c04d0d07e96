"""The default beside tuned FedAvg and pooled training, on public tasks. See __main__.py."""
