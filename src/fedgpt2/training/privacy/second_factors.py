"""Put the values of a protected answer in their places among a model's tensors."""

import torch
from jaxtyping import Float
from torch import Tensor

from fedgpt2.model.flat_state import FlatState
from fedgpt2.training.privacy.row_gradients import second_factors
from fedgpt2.types import ModelShape


def write_second_factors(values: Float[Tensor, " b"], shape: ModelShape, out: FlatState) -> None:
    """Write the `values` of all `second_factors`, which stand in that order, to `out`; its other tensors become 0."""
    views = [out.views[name] for name in second_factors(shape)]
    out.flat.zero_()
    for view, part in zip(views, torch.split(values, [view.numel() for view in views]), strict=True):
        view.copy_(part.view_as(view))
