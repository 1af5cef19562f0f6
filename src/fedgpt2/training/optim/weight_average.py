"""The running average of a run's weights, which only the validator keeps."""

from fedgpt2.model.flat_state import FlatState


def add_weights(average: FlatState, weights: FlatState, steps: int, *, sparingly: bool = False, span: int = 1) -> None:
    """Add the weights after step `steps`, counted from 1, to their running average.

    The mean age of the averaged weights is a ninth of all steps, so the average covers more steps the longer the
    training lasts (Karras et al., "Analyzing and Improving the Training Dynamics of Diffusion Models", 2024,
    https://arxiv.org/abs/2312.02696, section 3.1, with gamma = 7).

    `sparingly`: after 64 steps, add only every fourth. On a GPU, adding costs a tenth of a small step.
    `span`: the number of steps for which these weights count.
    """
    stride = 4 if sparingly and steps > 64 else 1
    if steps % stride == 0:
        share = min(1.0, span * stride / steps)
        average.flat.lerp_(weights.flat, 1.0 - (1.0 - share) ** 8)
