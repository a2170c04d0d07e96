"""A site's records as a whole: their groups, test split, warnings, summary and preprocessing."""
