"""The personalization of a language model: one more pass of the federation's own task over the site's records."""
