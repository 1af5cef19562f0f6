"""A program that was written for 0a6a106 runs a simulation as it did."""

import dataclasses
import inspect
import json
import subprocess
import sys

import msgspec
import pytest
import torch

from fedgpt2 import codec
from fedgpt2.config import Data, Model, Optimizer, Ranking, Run, SimulationConfig
from fedgpt2.network.loop import Stop
from fedgpt2.observe.observer import Observer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.simulate.crowd import Task
from fedgpt2.simulate.program import run_simulation, simulate
from fedgpt2.simulate.scene import Liars, Reply, Scene
from fedgpt2.types import ModelShape

SETTINGS = {  # the keys of `simulate --json` that a612d1d left out
    "optimizer": "beta1 min_lr",
    "ranking": "sample trial audit score basis recent blend own smooth mu sigma beta caution waive",
    "run": "plain",
    "limits": "model_parameters",
}


@pytest.fixture
def config(tmp_path):
    return SimulationConfig(
        miners=4,
        byzantine=1,
        rounds=2,
        model=Model("tiny"),
        data=Data(source="sample", windows=2, seq_len=16, cache=str(tmp_path)),
        optimizer=Optimizer(name="adamw", lr=3e-3, min_lr=6e-4, beta1=0.5),
        run=Run(dir="", threads=1, eval_windows=2, plain=True),
    )


class Mirror(Liars):
    def __call__(self, scene: Scene):
        assert isinstance(scene, Scene)
        assert scene.orders[0].age == (scene.orders[0].attempt, scene.round)
        aggregate = scene.defence(scene.honest(), 0)
        assert torch.cosine_similarity(aggregate, scene.honest().mean(0), dim=0) > 0.9
        body = codec.get("fp32", "gradient").encode(scene.orders[0].model.schema(), -aggregate)
        return [Reply(body.header, body.data, "fp32", order.parent) for order in scene.orders]


class Rows:
    """Has the methods of an observer, and keeps their arguments."""

    def __init__(self):
        self.seen = []

    def started(self, facts):
        self.seen.append(facts)

    round_done = finished = started

    def waiting(self, message):
        pass

    notice = waiting


def half(task: Task):
    assert isinstance(task, Task)
    return task.gradient(task.weights, task.windows[:1])


@pytest.mark.slow
def test_liars_behaviours_observers_and_results(config):
    rows = Rows()
    result = simulate(config, rows, behaviours=dict.fromkeys(range(4), half), attack=Mirror)
    start, first, second, end = json.loads(json.dumps(rows.seen))
    assert (start["model"], first["round"], second["val_loss"], end["rounds"]) == ("tiny", 1, result.final_val_loss, 2)
    assert [miner["status"] for miner in second["miners"]] == ["admitted"] * 4
    assert rows.seen[1].miners[0].admitted  # as a612d1d gave it
    assert result.board.facts.model == "tiny"
    assert len(result.board.accounts) == 4
    assert result.board.seconds == result.board.spent.total > 0
    stated = result.document()["settings"]
    assert all(stated[group].keys() >= set(names.split()) for group, names in SETTINGS.items())
    assert (stated["optimizer"]["beta1"], stated["optimizer"]["min_lr"]) == (0.5, pytest.approx(6e-4))
    assert Optimizer(**stated["optimizer"]) == result.config.optimizer
    assert Ranking(**stated["ranking"]) == result.config.ranking


@pytest.mark.slow
async def test_a_derived_observer_reads_a_round_as_a_dict(config):
    stop, seen = Stop(), []

    class Once(Observer):
        def round_done(self, row):
            seen.append((row["round"], row.get("missing"), dict(row)["seconds"]["total"] > 0))
            assert row == RoundRecord(**msgspec.structs.asdict(row))
            stop.set()

    result = await run_simulation(dataclasses.replace(config, rounds=9), stop, Once())
    assert seen[0] == (1, None, True)
    assert not result.finished


def test_a_shape_is_a_dataclass():
    shape = dataclasses.replace(ModelShape(2, 2, 16, 64), n_layer=3)
    assert dataclasses.astuple(shape) == (3, 2, 16, 64, 50257)
    assert ModelShape(**dataclasses.asdict(shape)) == shape


@pytest.mark.slow
def test_the_package_installs_no_import_hook():
    code = "import sys; before = list(sys.meta_path); import fedgpt2.network.loop; assert sys.meta_path == before"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_group_of_settings_shows_todays_arguments():
    assert list(inspect.signature(Optimizer).parameters) == [each.name for each in dataclasses.fields(Optimizer)]
    assert not hasattr(Optimizer(), "beta3")
    assert not hasattr(Data(), "beta1")


def test_a_name_that_never_existed_is_not_found():
    with pytest.raises(ImportError):
        from fedgpt2.simulate.scene import Villain  # noqa: F401
    with pytest.raises(ImportError):
        import fedgpt2.network.villain  # noqa: F401
