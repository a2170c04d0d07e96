"""Several processes that train as one client: how they are launched, and what they share."""
