"""The parts of `fedgpt2.export`: its `model_card`, its `run_facts`, its `multimodal_form`, and the `user_edits`."""
