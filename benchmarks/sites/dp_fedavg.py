"""The protected rival's training: Opacus's DP-SGD at each site, under FedAvg. It imports nothing of the product.

Each site adds the whole noise itself, as ours do. Its ε covers all rounds, by Opacus's tightest accountant, and relies
on secret Poisson sampling. It computes in bf16 where we do, sorts its rows by length, and holds none out.
"""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

import torch
from opacus import GradSampleModule
from opacus.accountants.utils import get_noise_multiplier
from opacus.optimizers import DPOptimizer
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn

from benchmarks.race.rivals.models import load_gpt2, trained_weights
from benchmarks.race.rivals.recipes import BASE
from benchmarks.sites.examples import Example
from benchmarks.sites.fedavg import read_examples
from benchmarks.sites.runs import DP_EPOCHS, DP_STEPS, DpRecipe

_DELTA = 1e-5
_SAMPLE_RATE = DP_EPOCHS / DP_STEPS
_CLIP = 0.1  # below nearly all rows' norms; Adam makes up for the scale
_BETAS = (0.8, 0.99)
_WARMUP = 3  # steps
_AT_ONCE = 12  # rows
_IGNORED = -100
_HAS_BF16 = torch.cpu._is_avx512_bf16_supported()


@cache
def noise_multiplier(epsilon: float) -> float:
    """Return the noise with which a site's whole run has this `epsilon`."""
    return get_noise_multiplier(
        target_epsilon=epsilon, target_delta=_DELTA, sample_rate=_SAMPLE_RATE, steps=DP_STEPS, accountant="prv"
    )


def initial_model(recipe: DpRecipe, seed: int, base: str = BASE) -> nn.Module:
    """Return the base with new adapters on our layers."""
    torch.manual_seed(seed)
    alpha = recipe.scale * recipe.rank
    config = LoraConfig(r=recipe.rank, lora_alpha=alpha, target_modules="all-linear", fan_in_fan_out=True)
    model = get_peft_model(load_gpt2(base), config)
    for name, weight in trained_weights(model).items():
        weight.requires_grad_(recipe.trains_first_factor or "lora_B" in name)
    return model


def rate_of(recipe: DpRecipe, step: int) -> float:
    """Return Adam's rate in a step, counted from 0. It falls to 0 in the second half of the run."""
    return recipe.rate * min((step + 1) / _WARMUP, 1, 2 * (1 - step / DP_STEPS))


def train_round(model: nn.Module, examples: Sequence[Example], recipe: DpRecipe, round_: int, noise: float) -> None:
    """Take a site's steps of one round, counted from 0. `noise`: see `noise_multiplier`."""
    torch.seed()  # samples and noise must be secret
    weights = list(trained_weights(model).values())
    plain = torch.optim.SGD(weights, 1.0) if recipe.has_server_adam else torch.optim.Adam(weights, betas=_BETAS)
    expected = round(_SAMPLE_RATE * len(examples))
    optimizer = DPOptimizer(plain, noise_multiplier=noise, max_grad_norm=_CLIP, expected_batch_size=expected)
    hooks = GradSampleModule(model.train(), loss_reduction="sum")
    steps = DP_STEPS // recipe.rounds
    for step in range(round_ * steps, (round_ + 1) * steps):
        if not recipe.has_server_adam:
            plain.param_groups[0]["lr"] = rate_of(recipe, step)
        drawn = [example for example in examples if torch.rand(()) < _SAMPLE_RATE]
        drawn.sort(key=lambda example: len(example.prompt + example.answer))
        for first in range(0, len(drawn), _AT_ONCE):
            _summed_loss(model, drawn[first : first + _AT_ONCE]).backward()
            optimizer.signal_skip_step(first + _AT_ONCE < len(drawn))
            optimizer.step()
            optimizer.zero_grad()
    hooks.to_standard_module()


def _summed_loss(model: nn.Module, examples: Sequence[Example]) -> Tensor:
    """Opacus needs a sequence for each row, so they are padded."""
    tokens = [torch.tensor(prompt + answer[:-1]) for prompt, answer in examples]
    targets = [torch.tensor([_IGNORED] * (len(prompt) - 1) + answer) for prompt, answer in examples]
    wanted = nn.utils.rnn.pad_sequence(targets, batch_first=True, padding_value=_IGNORED)
    with torch.autocast("cpu", torch.bfloat16, enabled=_HAS_BF16):
        hidden = model.transformer(nn.utils.rnn.pad_sequence(tokens, batch_first=True)).last_hidden_state
        logits = model.lm_head(hidden[wanted != _IGNORED])
    return nn.functional.cross_entropy(logits.float(), wanted[wanted != _IGNORED], reduction="sum")


def for_training(model: nn.Module) -> nn.Module:
    """Store the frozen matrices in the type of the arithmetic, so that no pass converts them."""
    if _HAS_BF16:
        for name, weight in model.named_parameters():
            if weight.dim() == 2 and "lora_" not in name and "wpe" not in name:
                weight.data = weight.data.bfloat16()
    return model


class Server:
    """Takes the mean of the sites' weights, or a step of Adam towards it (FedAdam: https://arxiv.org/abs/2003.00295)."""

    def __init__(self, model: nn.Module, recipe: DpRecipe) -> None:
        self.recipe = recipe
        self.common = nn.utils.parameters_to_vector(trained_weights(model).values()).detach()
        self.adam = torch.optim.Adam([self.common], betas=_BETAS, eps=1e-12)

    def step(self, mean: Tensor, round_: int) -> Tensor:
        """Return the next weights for the `mean` of a round, counted from 0. Both are flat."""
        if not self.recipe.has_server_adam:
            return mean
        self.common.grad = self.common - mean
        self.adam.param_groups[0]["lr"] = rate_of(self.recipe, round_)
        self.adam.step()
        return self.common.clone()


def train_in_one_process(files: Sequence[Path], recipe: DpRecipe, seed: int, noise: float, export: Path) -> None:
    """Do what the app does, without Flower's runtime."""
    model = for_training(initial_model(recipe, seed))
    weights = list(trained_weights(model).values())
    sites = [read_examples(file) for file in files]
    total = sum(map(len, sites))
    server = Server(model, recipe)
    common = server.common.clone()
    for round_ in range(recipe.rounds):
        mean = torch.zeros_like(common)
        for examples in sites:
            nn.utils.vector_to_parameters(common.clone(), weights)
            train_round(model, examples, recipe, round_, noise)
            mean += nn.utils.parameters_to_vector(weights).detach() * len(examples) / total
        common = server.step(mean, round_)
    nn.utils.vector_to_parameters(common, weights)
    model.save_pretrained(export, save_embedding_layers=False)
