"""The programs on GPUs, as processes: the commands of the README, each profile, resume, and the tools around a run."""

import json

import pytest
from transformers import AutoModelForCausalLM

from fedgpt2.api.runs import open_run
from fedgpt2.config import PRESETS
from fedgpt2.protocol.digests import model_digest
from fedgpt2.system.free_ports import free_ports
from fedgpt2.training.codec import decoded_bytes
from tests.federation.program import wait_until
from tests.gpu.federation import ON_CUDA, REAL, kinds
from tests.model.lora.bases import save_base

MODEL = decoded_bytes(PRESETS["tiny"].schema())  # bytes in fp32
SLACK = 0.05  # of the model's size, for tokens, losses and norms


def check_copies(validator, rounds, contributions):
    """At most two models cross to the validator's GPU and two back in each of `rounds`, and each contribution once."""
    if REAL:
        return
    report = validator.report()
    for number in rounds:
        counts = report["counts"][str(number)]
        assert 0 < counts["h2d_bytes"] / MODEL <= 2 + contributions + SLACK, counts
        assert 0 < counts["d2h_bytes"] / MODEL <= 2 + SLACK, counts
    assert report["contexts"] == [0]


def check_miner(miner, rounds, most):
    """End a miner. In each of `rounds`, at most `most` models crossed each way, and it touched only its own GPU."""
    miner.interrupt()
    if REAL:
        return
    report = miner.report()
    for number in rounds:
        counts = report["counts"][str(number)]
        assert 0 < max(counts["h2d_bytes"], counts["d2h_bytes"]) / MODEL <= most + SLACK, counts
        assert "pinned_bytes" not in counts
        assert MODEL not in report["sizes"][str(number)]["allocation"]
    assert report["contexts"] == [1 if "cuda:1" in miner.argv else 0]


@kinds("cuda")
def test_the_commands_of_the_readme(gpus):
    """Besides their flags only a small model, a local text and an end: the orders are planned."""
    text, ports = ("--data.source", gpus.source, "--run.threads", 1), free_ports(2)
    miners = []
    for name, port in zip(("M1", "M2"), ports, strict=True):
        wallet = ("--wallet.name", "miners", "--wallet.hotkey", name)
        miners.append(gpus.start(name, ["miner", *wallet, "--device", gpus.second, "--axon.port", port, *text]))
    wallet = ("--wallet.name", "validator", "--wallet.hotkey", "default")
    small = ("--model.preset", "tiny", "--data.seq_len", 16, "--optimizer.batch", 256, "--rounds", 4)
    gpus.command("validator", *wallet, "--device", gpus.first, "--axons", *ports, *small, *text)
    rows = gpus.rows("runs/default")
    assert [[miner["status"] for miner in row["miners"]] for row in rows] == [["admitted"] * 2] * 4
    assert rows[-1]["val_loss"] < rows[0]["initial_val_loss"] - 0.02
    for miner in miners:
        check_miner(miner, (2, 3, 4), most=1)


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_a_run_goes_on_on_the_cpu_and_back_and_the_tools_read_it(gpus):
    miners = [gpus.miner()]
    check_copies(gpus.train(miners, rounds=4), (2, 3), 1)
    gpus.train(miners, "--device", "cpu", rounds=5)
    gpus.train(miners, rounds=6)
    run, losses, texts = gpus.folder / "run", [], []
    for device in ("cpu", gpus.second):
        flags = ("--data.source", gpus.source, "--windows", 2, "--json", "--device", device)
        losses.append(json.loads(gpus.command("evaluate", "--model", run, *flags))["loss"])
        flags = ("--prompt", "The", "--tokens", 3, "--temperature", 0, "--device", device)
        texts.append(gpus.command("sample", "--run.dir", run, *flags))
    assert losses[1] == pytest.approx(losses[0], rel=1e-4)
    assert len(texts[1]) > len("The\n")
    assert texts[1] == texts[0]


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_four_miners_are_audited_and_paid(gpus):
    miners = [gpus.miner(f"M{number}", "--gradient.log", "on" if number % 2 else "off") for number in range(4)]
    check_copies(gpus.train(miners, rounds=5), (2, 3, 4), 4)
    assert [(len(row["evidence"]["traces"]), len(row["evidence"]["effects"])) for row in gpus.rows()] == [(2, 4)] * 5
    assert len(gpus.rows()[0]["evidence"]["checks"]) == 2
    assert [miner["pay"] for miner in gpus.rows()[-1]["miners"]] == [0.25] * 4


@pytest.mark.slow(ci=False)
@kinds()
def test_the_profile_lan_trains_and_resumes(gpus):
    miners, flags = [gpus.miner()], ("--codec.profile", "lan", "--data.windows", 6)
    check_copies(gpus.train(miners, *flags, rounds=4), (2, 3), 1)
    miners[0].interrupt()
    miners = [gpus.miner(port=miners[0].port)]
    gpus.train(miners, *flags, rounds=5)
    assert gpus.rows()[3]["miners"][0]["bytes_up"] < MODEL / 6
    assert gpus.rows()[0]["evidence"]["checks"]


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_bf16_both_ways_halves_the_copies(gpus):
    """The default for `small` and larger."""
    miners = [gpus.miner()]
    check_copies(gpus.train(miners, "--codec.state", "bf16", "--codec.gradient", "bf16", rounds=4), (2, 3), 1)
    check_miner(miners[0], (2, 3, 4), most=0.5)


@pytest.mark.slow(ci=False)
@kinds()
@pytest.mark.parametrize(
    "flags",
    [
        "--codec.state bf16 --codec.gradient bf16 --optimizer.name adamw",
        "--codec.state int8 --codec.gradient int8 --optimizer.name sgd",
        "--codec.gradient int4 --codec.update int8",
        "--codec.gradient fp32 --codec.update int4",
    ],
)
def test_every_codec_and_optimizer(gpus, flags):
    miners = [gpus.miner()]
    gpus.train(miners, *flags.split(), rounds=2)
    gpus.train(miners, *flags.split(), rounds=3)
    assert len({row["model"] for row in gpus.rows()}) == 3


@pytest.mark.slow(ci=False)
@kinds()
def test_an_export_starts_another_run(gpus):
    miners, exported = [gpus.miner()], gpus.folder / "exported"
    gpus.train(miners, rounds=3)
    gpus.command("export", "--run.dir", gpus.folder / "run", "--out", exported)
    gpus.train(miners, "--model.init", exported, rounds=2, run="tuned")
    assert gpus.rows("tuned")[0]["initial_val_loss"] < gpus.rows()[0]["initial_val_loss"]


@pytest.mark.slow(ci=False)
@kinds("mps")
@pytest.mark.parametrize(
    "flags",
    [
        "--byzantine 1 --attack sign_flip",
        "--codec.profile lan",
    ],
)
def test_a_simulation(gpus, flags):
    small = ("--model.preset", "tiny", "--data.source", gpus.source, "--data.windows", 2, "--data.seq_len", 16)
    argv = ("simulate", "--device", gpus.first, "--rounds", 3, "--miners", 4, "--run.threads", 1, "--json")
    argv += ("--run.eval_windows", 8)
    assert json.loads(gpus.command(*argv, *small, *flags.split()))["final_val_loss"] < 10.8


@pytest.mark.slow
@kinds("mps")
def test_the_doctor_tries_the_micro_batch_and_compares_with_the_cpu(gpus):
    argv = ("doctor", "miner", *gpus.common(), "--device", gpus.second, "--axon.port", 0, "--model.preset", "tiny")
    printed = gpus.command(*argv, "--gradient.micro_batch", 3)
    assert "tokens/s for the model tiny, on 3 sequences" in printed
    assert "ok    gradient: differs from the CPU's by" in printed


@pytest.mark.slow(ci=False)
@kinds()
def test_the_doctor_of_a_validator(gpus):
    doctor = gpus.validator([gpus.miner()], command=("doctor", "validator"))
    doctor.ended(0, 600)
    assert doctor.out.endswith("ready\n")


@pytest.mark.slow(ci=False)
@kinds()
def test_the_best_weights_of_a_gpu_outlast_a_restart(gpus):
    miners, flags = [gpus.miner()], ("--run.patience", 5, "--run.eval_every", 1)
    gpus.train(miners, *flags, rounds=2)
    gpus.train(miners, *flags, rounds=3)
    model, number = open_run(gpus.folder / "run").load_model()
    assert model_digest(model.weights.schema, model.weights.memory()) == gpus.rows()[number - 1]["model"]
    assert (gpus.folder / "run/checkpoints/round-000003/best.safetensors").exists()


@pytest.mark.slow(ci=False)
@kinds()
@pytest.mark.parametrize(("family", "rank"), [("llama", 4), ("qwen3", 0)])
def test_other_families_are_tuned_and_used_with_and_without_adapters(gpus, family, rank):
    run = gpus.folder / "run"
    text = ("--data.source", gpus.source)
    model = ("--model.init", save_base(gpus.folder / "base", family), "--lora.rank", rank)
    ports = ("--validator.port", 0, "--dashboard.port", 0)
    gpus.command("train", *text, *model, *ports, "--device", gpus.first, "--rounds", 4, "--run.dir", run)
    assert gpus.rows()[-1]["val_loss"] < gpus.rows()[0]["initial_val_loss"] - 0.1
    measuring = ("evaluate", "--model", run, *text, "--windows", 4, "--json", "--device")
    on_cpu, on_gpu = (json.loads(gpus.command(*measuring, device))["loss"] for device in ("cpu", gpus.first))
    assert on_gpu == pytest.approx(on_cpu, abs=0.02)
    assert gpus.command("sample", "--run.dir", run, "--prompt", "The", "--device", gpus.first).startswith("The")
    questions = gpus.folder / "questions.csv"
    questions.write_text("question,answer\nWhy?,So.\nAnd how is that done?,Thus.\n")
    asking = ("evaluate", "--answers", "--model", run, "--data.source", questions, "--json", "--device", gpus.first)
    assert json.loads(gpus.command(*asking))["baseline"]["questions"] == 2


@pytest.mark.slow
@ON_CUDA
@pytest.mark.parametrize("kind", ["cuda"])
@pytest.mark.parametrize(
    "flags",
    [
        "--lora.rank 4",
        pytest.param("--lora.rank 0", marks=pytest.mark.slow(ci=False)),
        pytest.param("--lora.rank 4 --lora.bits 4", marks=pytest.mark.slow(ci=False)),
    ],
)
def test_train_takes_the_fast_step_and_goes_on_from_its_checkpoint(gpus, flags, monkeypatch):
    run = gpus.folder / "run"
    argv = ["train", "--data.source", gpus.source, "--model.init", save_base(gpus.folder / "base"), *flags.split()]
    argv += ["--device", gpus.first, "--run.dir", run, "--validator.port", 0, "--optimizer.batch", 64]
    argv += ["--run.patience", 0, "--checkpoint.every", 5, "--gradient.precision", "bf16"]
    training = gpus.start("train", argv, fast=True)
    assert ("is used" if REAL else "(emulated)") in training.wait_for("torch.compile is", 600)
    later = len(gpus.rows()) + 12
    wait_until(lambda: len(gpus.rows()) >= later, "further rounds", [training])
    training.kill()
    assert training.lines("the fast step is used")
    assert not training.lines("no longer used")
    assert (gpus.rows()[-1]["stage"], gpus.rows()[-1]["replayed"]) == ("compiled" if REAL else "packed", 1.0)

    rounds = len(gpus.rows()) + 3
    gpus.command(*argv, "--rounds", rounds, fast=True)
    assert [row["round"] for row in gpus.rows()] == [*range(1, rounds + 1)]
    assert [row["stage"] for row in gpus.rows()[-3:]] == ["compiled" if REAL else "packed"] * 3
    assert gpus.rows()[-1]["val_loss"] < gpus.rows()[0]["initial_val_loss"] - 0.05
    monkeypatch.chdir(gpus.folder)  # adapters name their base by its path from there
    assert AutoModelForCausalLM.from_pretrained(run / "export").config.model_type == "llama"


@pytest.mark.slow
@ON_CUDA
@pytest.mark.parametrize("kind", ["cuda"])
def test_miners_with_and_without_the_fast_step_pass_their_checks_and_get_equal_pay(gpus):
    miners = [
        gpus.miner(f"M{number}", "--gradient.compile", setting, "--gradient.log", "on", fast=True)
        for number, setting in enumerate(("auto", "off"))
    ]
    validator = gpus.validator(miners, rounds=10**6)
    assert ("is used" if REAL else "(emulated)") in miners[0].wait_for("torch.compile is", 600)
    later = len(gpus.rows()) + 6
    wait_until(lambda: len(gpus.rows()) >= later, "further rounds", [validator])
    validator.interrupt()
    assert not miners[0].lines("no longer used")
    assert {miner["status"] for row in gpus.rows() for miner in row["miners"]} == {"admitted"}
    assert [miner["pay"] for miner in gpus.rows()[-1]["miners"]] == [0.5, 0.5]
