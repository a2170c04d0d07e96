"""A site's tasks. A task kind computes values, a sender protects them, and the runner releases them."""
