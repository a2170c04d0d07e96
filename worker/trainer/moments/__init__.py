"""Second moments of the adapted layers' inputs, for merging core matrices and for basis sketches."""
