"""A resumed run keeps the training settings that the user does not give."""

import json

import pytest

from fedgpt2.api.settings import from_python
from fedgpt2.config import Optimizer, Run, ValidatorConfig
from fedgpt2.errors import RunDirectoryError
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.run_info import read_info
from fedgpt2.run.settings import former_values, resolve_for_run
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.plan.schedule import Position, learning_rate
from tests.released.archives import unpack

REMOTE = ["5CSWmaSqJzBDipJYL3ir6rWKA5iS1TsAUmTrdyjJ3uK1h7BK@miner.example:8091"]


@pytest.fixture
def run(tmp_path):
    """Nine of twelve rounds with AdamW, a learning rate of 0.02 and fp32."""
    return unpack("first", tmp_path)


def resumed(run, **settings):
    return resolve_for_run(from_python(ValidatorConfig(), None, {"run": {"dir": run}, **settings}))


def edit(run, change):
    info = json.loads((run / "config.json").read_text())
    change(info)
    (run / "config.json").write_text(json.dumps(info))


def test_it_keeps_the_training_but_not_the_machine(run):
    config = resumed(run)
    assert (config.optimizer.name, config.optimizer.momentum, config.optimizer.beta2) == ("adamw", 0.9, 0.95)
    assert (config.model.preset, config.data.source, config.rounds) == ("1x1x2x16", "text:corpus.txt", 12)
    usual = ValidatorConfig()
    assert (config.device, config.wallet, config.data.cache) == (usual.device, usual.wallet, usual.data.cache)


def test_a_given_value_wins_even_if_it_is_the_default(run):
    config = resumed(run, rounds=0, checkpoint={"keep": 2}, optimizer={"lr": 0.01})
    assert (config.rounds, config.checkpoint.keep, config.optimizer.lr, config.optimizer.warmup) == (0, 2, 0.01, 4)


def test_a_settings_object_leaves_its_automatic_values_to_the_run(run):
    given = ValidatorConfig(run=Run(dir=str(run)), optimizer=Optimizer(momentum=0.8))
    optimizer = from_python(ValidatorConfig(), given, {}).optimizer
    assert (optimizer.name, optimizer.lr, optimizer.momentum) == ("adamw", 0.02, 0.8)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["default", "wan"])
@pytest.mark.parametrize("given", [{}, {"tokens": 512}, {"audits": 2}, {"memory": 30}])
def test_a_run_that_paid_by_places_goes_on_with_verified_tokens_and_periods(tmp_path, name, given):
    ranking = resumed(unpack(name, tmp_path), ranking=given).ranking
    assert (ranking.rule, ranking.period, ranking.proof) == ("verified", 1000, "exact")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wan", "planned", "sparse"])
def test_sparse_codecs_give_way_to_4_bits_and_the_line_says_so(tmp_path, name):
    said = []
    upgrade(run := unpack(name, tmp_path), said.append, RANKING_CONVERSION)
    assert (resumed(run).codec.gradient, resumed(run).codec.update) == ("int4", "int4")
    assert "--codec.update is int4" in said[0]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "lr"), [("default", 1.0), ("streamed", 0.003)])
def test_a_run_keeps_the_schedule_with_which_it_began(tmp_path, name, lr):
    optimizer = resumed(unpack(name, tmp_path)).optimizer
    assert (optimizer.lr, optimizer.decay, optimizer.warmup_exchanges) == (lr, "cosine", 0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["default", "complete"])
def test_only_what_is_typed_counts_as_changed_in_a_released_run(tmp_path, name):
    run = unpack(name, tmp_path)
    upgrade(run, print, RANKING_CONVERSION)
    assert former_values(resumed(run), read_info(run), run) == {}
    typed = {"name": read_info(run).identity.optimizer, "lr": 0.123}
    assert [*former_values(resumed(run, optimizer=typed), read_info(run), run)] == ["optimizer.lr"]


def test_the_end_of_a_run_is_kept_until_another_is_given(run):
    assert resumed(run, tokens=10**6).rounds == 0
    edit(run, lambda info: info.update(evaluation_key="00" * 32))
    assert resumed(run).rounds == 12


def test_a_run_that_had_no_strangers_gets_the_discounts_with_its_first(tmp_path):
    run = unpack("helped", tmp_path)
    assert resumed(run, axons={"addresses": ["8091"]}).ranking.discount == 0
    ranking = resumed(run, axons={"addresses": REMOTE}).ranking
    assert (ranking.discount, ranking.no_log_discount) == (0.5, 0.98)


def test_only_a_given_profile_changes_its_codecs(run):
    assert (resumed(run, axons=REMOTE).codec.gradient, resumed(run, axons=REMOTE).codec.update) == ("fp32", "none")
    assert resumed(run, codec={"profile": "lan"}).codec.update == "int4"


@pytest.mark.parametrize(("lr", "least", "rate"), [(5e-5, 1e-4, 7.5e-5), (0.0, 1e-4, 5e-5), (0.0, 0.0, 0.0)])
def test_unusual_rates_of_0a6a106_keep_their_meaning(run, lr, least, rate):
    edit(run, lambda info: info["settings"]["optimizer"].update(lr=lr, min_lr=least))
    assert learning_rate(resumed(run), Position(9)) == pytest.approx(rate, abs=1e-15)  # half of the decay is done


def test_sgd_of_0a6a106_gets_no_momentum(run):
    edit(run, lambda info: info["settings"]["optimizer"].update(name="sgd"))
    assert resumed(run).optimizer.momentum == 0


def test_a_damaged_setting_is_named(run):
    edit(run, lambda info: info["settings"]["checkpoint"].update(keep="many"))
    with pytest.raises(RunDirectoryError, match=r"config\.json is damaged: checkpoint\.keep"):
        resumed(run)
