"""Training under differential privacy: each record's gradient is cut, and noise covers their sum."""
