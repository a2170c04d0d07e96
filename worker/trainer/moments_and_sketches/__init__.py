"""The trainer's side of input moments and basis sketches, which no new federation uses unless it asks for recipe 4.

Both reveal tokens of the records. This package builds on the default training, which never imports it.
"""
