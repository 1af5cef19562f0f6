"""The ten types of model that released orders and runs name by themselves, such as `llama`.

New runs of these types keep that form, so that released miners can join them. `options` is the form, `config` reduces a
config.json to it, and `spec` has the tensors that it implies. They are computed like all other models of transformers.
"""
