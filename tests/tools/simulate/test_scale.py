"""`simulate --tokens`, and the defaults and the text of the scale model."""

import numpy as np
import pytest

import fedgpt2
from fedgpt2.cli.parsing import parse
from fedgpt2.config import Data, Optimizer, Run, SimulationConfig
from fedgpt2.config.defaults import with_simulation_defaults
from fedgpt2.config.flags import values_of
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import corpus_for
from fedgpt2.protocol.deal import Range, joined
from fedgpt2.run.tokenizer import stored_tokenizer


def defaults(line):
    return with_simulation_defaults(parse(SimulationConfig(), line.split(), prog="test"))


@pytest.mark.slow
@pytest.mark.parametrize(("ends", "rounds"), [({"tokens": "1k"}, 32), ({"tokens": "1k", "rounds": 3}, 3)])
def test_tokens_or_typed_rounds_end_a_simulation(words, short_samples, ends, rounds):
    result = fedgpt2.run_simulation(
        miners=1,
        model={"preset": "1x1x8x16", "vocabulary": 260},
        data={"source": f"text:{words}", "cache": str(words.parent)},
        ranking={"rule": "off"},
        run={"threads": 1, "eval_windows": 1},
        **ends,
    )
    assert (len(result.rounds), result.finished) == (rounds, True)


def test_the_preset_and_its_sizes_get_the_same_defaults():
    named, sized = defaults("--model.preset scale"), defaults("--model.preset 3x2x64x64 --model.vocabulary 512")
    assert named.model.shape == sized.model.shape
    different = {key for key, value in values_of(named).items() if values_of(sized)[key] != value}
    assert different == {"model.preset", "model.vocabulary"}


@pytest.mark.parametrize("miners", [1, 8])
def test_miners_divide_the_batch(miners):
    config = defaults(f"--model.preset scale --miners {miners}")
    assert miners * config.data.windows * 64 == config.optimizer.batch


def test_typed_windows_and_batches_keep_their_meaning():
    assert defaults("--model.preset scale --data.windows 3").data.windows == 3
    assert defaults("--model.preset scale --optimizer.batch 1024").data.windows == 2


def test_other_models_keep_their_defaults():
    def chosen(config):
        return config.rounds, config.data.windows, config.optimizer.warmup, config.run.eval_every

    assert chosen(defaults("")) == (30, 2, 5, 5)
    own_groups = SimulationConfig(data=Data(), optimizer=Optimizer(), run=Run())
    assert chosen(with_simulation_defaults(own_groups)) == (30, 8, 10, 10)


@pytest.mark.slow(ci=False)
def test_a_run_of_the_scale_model_resumes_and_repeats_no_window(tmp_path):
    settings = {"model": {"preset": "scale"}, "data": {"cache": str(tmp_path / "cache")}}
    run = {"dir": tmp_path / "run", "threads": 1}
    fedgpt2.run_simulation(tokens=8000, run=run, **settings)
    result = fedgpt2.run_simulation(tokens=16000, run=run, **settings)
    assert result.final_val_loss < np.log(512)

    config, manifest = result.config, read_manifest(run["dir"])
    corpus = corpus_for(config.data, manifest, stored_tokenizer(run["dir"], config.model))
    deals = [record.deal for record in fedgpt2.open_run(run["dir"]).records()]
    assert joined([each for deal in deals for order in deal.orders.values() for each in order]) == (Range(0, 0, 256),)
    assert corpus.training_tokens() > 3_700_000
