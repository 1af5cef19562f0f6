"""Ten common types of model, such as `llama`, which orders and runs name by their `model_type`.

Their options are bounded and their tensors are listed here, so they start without a trial and can be compiled.
`options` says what an order may state of such a model. `config_json` reduces a config.json to that, and `spec` has the
tensors that it implies. transformers computes them like all other models, apart from the `overrides`.
"""
