"""The batches of fine-tuning follow the size of a data set of short answers."""

from contextlib import closing
from dataclasses import replace

import pytest

from fedgpt2.config import Data, Lora, Model, Optimizer, Run, ValidatorConfig
from fedgpt2.data.sources import open_source
from fedgpt2.validator.plan.schedule import round_tokens
from fedgpt2.validator.startup import fit_to_data, open_text, resolved
from tests.api.test_validation import trained
from tests.data.writers import lines, save
from tests.model.families.models import save_model

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples")]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return str(save_model(tmp_path_factory.mktemp("model"), max_position_embeddings=128))


def labels(folder, rows, answer="no"):
    return str(save(folder / "a.jsonl", lines({"question": f"{i:04}", "answer": answer} for i in range(rows))))


def fitted(model, source, folder, **settings):
    """Return the settings before and after they are fitted to the data, and the tokens of an epoch."""
    data = Data(source=source, cache=str(folder / "cache"))
    typed = ValidatorConfig(model=Model(init=model), lora=Lora(2), data=data, run=Run(dir=str(folder / "run")))
    typed = replace(typed, device="cpu", **settings)
    usual = resolved(typed)
    with closing(open_text(usual)) as corpus:
        return usual, fit_to_data(usual, typed, corpus), corpus.training_tokens()


def test_every_epoch_of_short_answers_has_about_thirty_steps(model, tmp_path):
    _, config, epoch = fitted(model, labels(tmp_path, 600), tmp_path)
    assert 26 <= epoch / round_tokens(config, 0) <= 32
    assert round_tokens(config, 20 * epoch) == round_tokens(config, 0)


def test_few_rows_still_give_a_step_eight_answers(model, tmp_path):
    source = labels(tmp_path, 100)
    _, config, epoch = fitted(model, source, tmp_path)
    rows = open_source(Data(source=source, cache=str(tmp_path / "cache"))).header.account.trained
    assert 8 <= rows * round_tokens(config, 0) / epoch < 11


def test_more_rows_begin_with_the_usual_batch_and_let_it_grow(model, tmp_path):
    usual, config, epoch = fitted(model, labels(tmp_path, 5000), tmp_path)
    assert [round_tokens(config, at) for at in (0, 2 * epoch)] == [round_tokens(usual, at) for at in (0, 2 * epoch)]


def test_long_answers_keep_the_usual_batches(model, tmp_path):
    usual, config, _ = fitted(model, labels(tmp_path, 300, "not in a few words"), tmp_path)
    assert config.optimizer == usual.optimizer


@pytest.mark.parametrize("name", ["batch", "first_batch", "critical_batch"])
def test_a_typed_batch_size_turns_the_limit_off(model, tmp_path, name):
    usual, config, _ = fitted(model, labels(tmp_path, 600), tmp_path, optimizer=Optimizer(**{name: 4096}))
    assert config.optimizer == usual.optimizer


def test_a_run_says_and_keeps_its_batch(model, tmp_path):
    source = labels(tmp_path, 600)
    run, _ = trained(tmp_path, model__init=model, lora__rank=2, data__source=source, rounds=1)
    limit = fitted(model, source, tmp_path)[1].optimizer.critical_batch
    assert f"--optimizer.critical_batch {limit} " in (run.path / "choices.txt").read_text()
    assert [record.tokens for record in trained(tmp_path, rounds=4)[0].records()][-1] == limit
