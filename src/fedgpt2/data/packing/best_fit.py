"""Choose the sequence length for conversations, and pack them into rows by best fit. Only their lengths are needed."""
