"""A site's records as a whole: their test split, opt-outs and summary."""
