"""Llama and its relatives, computed by the modules of transformers.

`options` lists the families and checks their configuration, and `spec` names their tensors. Neither imports torch or
transformers, so a model is checked and planned for before anything is built. `adapter` builds it.
"""
