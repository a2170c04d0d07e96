"""Noised sums, the mechanism of a private federation: what sites add up, the noise, and the test scores."""
