"""Muon on the factors of adapters, and the runs that keep AdamW."""

import pytest
import torch

import fedgpt2
from fedgpt2.cli.parsing import parse
from fedgpt2.config import Model, Optimizer, Run, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.model.network import random_weights
from fedgpt2.run.settings import resolve_for_run
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from tests.model.families.test_runs import _quick_start, words  # noqa: F401
from tests.model.lora.bases import save_base

# ruff: noqa: F811  (the imported fixtures)

ADAPTERS = '--model.init x --model.preset 6x12x768x1024x50257+lora{"rank":16}'


def chosen(line):
    optimizer = resolve(parse(ValidatorConfig(), line.split(), prog="test")).optimizer
    return optimizer.name, pytest.approx(optimizer.lr)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", ("muon", 6e-3)),
        ("--optimizer.name muon", ("muon", 6e-3)),
        ("--optimizer.name muon --optimizer.lr 2e-4", ("muon", 2e-4)),
        ("--optimizer.lr 2e-4", ("adamw", 2e-4)),
        ("--optimizer.name adamw", ("adamw", 1.2e-3)),
        ("--optimizer.beta2 0.99", ("adamw", 1.2e-3)),
        ("--optimizer.eps 1e-6", ("adamw", 1.2e-3)),
        ("--optimizer.name sgd", ("sgd", 1.2e-3)),
    ],
)
def test_adapters_get_muon_unless_a_typed_value_would_change_its_meaning(flags, expected):
    assert chosen(f"{ADAPTERS} {flags}") == expected


@pytest.mark.parametrize(
    ("sizes", "rate"), [("3x2x64", 1.8e-2), ("2x12x768", 6e-3), ("30x9x576", 4e-3), ("24x12x1536", 2.1e-3)]
)
def test_deep_and_wide_models_get_smaller_steps(sizes, rate):
    assert chosen(ADAPTERS.replace("6x12x768", sizes)) == ("muon", rate)


@pytest.mark.slow
@pytest.mark.parametrize(("first", "later", "name"), [({"lr": 0.01}, {}, "adamw"), ({}, {"lr": 0.01}, "muon")])
def test_a_resumed_run_keeps_its_optimizer_whether_or_not_a_rate_is_typed(words, tmp_path, first, later, name):
    folder = str(tmp_path / "run")
    model = {"init": str(save_base(tmp_path / "base"))}
    data = {"source": str(words), "cache": str(words.parent), "max_slots": 5}
    run = {"dir": folder, "threads": 1, "eval_windows": 4}
    fedgpt2.run_simulation(model=model, lora={"rank": 16}, data=data, miners=1, rounds=1, optimizer=first, run=run)
    assert fedgpt2.open_run(folder).facts["settings"]["optimizer"]["name"] == name
    resumed = ValidatorConfig(model=Model(**model), optimizer=Optimizer(**later), run=Run(dir=folder))
    assert resolve_for_run(resumed).optimizer.name == name


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="torch has Muon since version 2.9")
def test_factors_take_the_steps_of_torchs_muon_and_new_rows_those_of_adam():
    """The three parts of B for queries, keys and values are matrices of their own. A has no gradient while B is 0."""
    shape = Model('1x2x32x16x300+lora{"rank":4,"tokens":[1,2]}').shape
    spec = shape.spec()

    def parts(state):
        factors = [part for name in spec.names("matrix") for part in state.views[name].chunk(spec.tensors[name].parts)]
        return [state.views["new_tokens.embedding"], *factors]

    weights = random_weights(shape, 0)
    ours = FlatOptimizer(Optimizer(name="muon"), weights, spec)
    start = [part.clone() for part in parts(weights)]
    expected = [part.clone() for part in start]
    adam = torch.optim.Adam(expected[:1], 0.01, betas=(0.8, 0.99))
    muon = torch.optim.Muon(expected[1:], 0.01, momentum=0.8, adjust_lr_fn="match_rms_adamw")
    gradient = weights.empty_like()
    generator = torch.Generator().manual_seed(0)
    for step in range(4):
        for name, values in gradient.views.items():
            values.normal_(generator=generator).mul_(step > 0 or "lora_A" not in name)
        for part, values in zip(expected, parts(gradient), strict=True):
            part.grad = values.clone()
        adam.step()
        muon.step()
        ours.update(gradient, 0.01)
    for found, wanted, first in zip(parts(weights), expected, start, strict=True):
        assert torch.dist(found, wanted) < 0.04 * torch.dist(wanted, first)  # torch orthogonalises in bf16
