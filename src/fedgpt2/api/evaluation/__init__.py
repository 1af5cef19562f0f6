"""The parts of `fedgpt2.evaluate`.

The loss is measured on `loss_sequences`. With `--answers`, `answering` lets a model answer the `questions`, and
`answers` is the report. With `--tasks`, `harness_tasks` runs lm-evaluation-harness.
"""
