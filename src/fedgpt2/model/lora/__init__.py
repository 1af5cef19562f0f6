"""Low-rank adapters on a frozen model (Hu et al., "LoRA", 2021, https://arxiv.org/abs/2106.09685).

To the other parts this is one more architecture, whose tensors are the adapters. `adapters` names them, and `spec`
gives their shapes, both without torch. `frozen_base` holds the base once for each device, `layers` compute with it,
and `network` puts these into a model. `memory` estimates the bytes that all this takes.
"""
