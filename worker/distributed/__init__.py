"""Multi-GPU training as one client: launching the process group and configuring how it shards the base model."""
