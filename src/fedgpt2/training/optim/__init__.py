"""The update rules, the optimizer that applies them, and what only the validator keeps (`server`)."""
