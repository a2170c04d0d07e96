"""A site's own adapter after a federation: trained on at home, chosen on held-out records, and told in a sentence."""
