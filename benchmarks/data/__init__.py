"""How well the training data is shuffled, and the dictionary on which several benchmarks train."""
