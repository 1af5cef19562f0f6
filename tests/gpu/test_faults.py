"""A GPU that is too small, fails, or computes wrong numbers: what the programs say and do."""

import json

import pytest

from tests.gpu.federation import EMULATED, REAL, kinds


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_a_miner_out_of_memory_halves_its_micro_batch(gpus):
    """The logits take 206 MB in any case, and their softmax 13 MB more for each window."""
    miner = gpus.miner("M1", "--gradient.compile", "off", memory=310_000_000)
    gpus.train([miner], "--data.windows", 8, "--data.seq_len", 64, "--ranking.audits", 0, rounds=2)  # in one part
    assert len(miner.lines("is out of memory: micro-batch halved from 8 to 4")) == 1
    miner.interrupt()


@pytest.mark.slow
@kinds("cuda")
def test_a_miner_whose_gpu_holds_no_window_refuses_the_order_and_stays(gpus):
    miner = gpus.miner(memory=100_000_000)
    gpus.validator([miner], rounds=1)
    assert "out of memory" in miner.wait_for("round 1: compute_failed")
    miner.interrupt()


@pytest.mark.slow
@kinds("cuda")
@pytest.mark.parametrize("when", [0, 2])
def test_a_miner_exits_after_a_lasting_error(gpus, when):
    """A GPU that has failed before is found at the start, without an order."""
    if REAL == "mps":
        pytest.skip("no known way to make mps fail for good")
    if when:
        miner = gpus.miner(broken=when)
        gpus.validator([miner])
    else:
        miner = gpus.start("M1", ["miner", *gpus.common(), "--device", gpus.second, "--axon.port", 0], broken=0)
    miner.ended(1)
    *before, line = miner.err.splitlines()
    assert REAL or not before  # a real kernel prints its failed assertion
    assert line.startswith(f"fedgpt2 miner: {gpus.second}")
    assert "no longer computes (CUDA error: " in line
    assert len(miner.lines("answered in")) == max(0, when - 1)


@pytest.mark.slow
@kinds()
def test_a_validator_without_memory_says_one_line(gpus):
    line = gpus.validator([gpus.miner()], memory=100_000_000).complaint()
    assert "memory on " + gpus.first in line
    assert REAL or "--device cpu" in line  # a real GPU is limited only after the check at the start
    assert gpus.rows() == []


@pytest.mark.slow(ci=False)
@EMULATED
@kinds("cuda")
def test_a_miner_without_a_compiler_says_so_and_computes(gpus):
    miner = gpus.miner("M1", "--gradient.micro_batch", 2, "--gradient.compile", "auto" if gpus.kind == "cuda" else "on")
    gpus.train([miner], rounds=2)
    (line,) = miner.lines("the fast step is not used")
    assert ("Cannot find a working triton" if gpus.kind == "cuda" else "needs CUDA") in line


@pytest.mark.slow(ci=False)
@kinds()
def test_a_miner_serves_the_next_run_after_an_order_was_too_late(gpus):
    miner = gpus.miner("M1", "--gradient.micro_batch", 1, "--gradient.compile", "off")
    gpus.train([miner], rounds=1, run="before")
    slow = ("--data.windows", 2000, "--data.max_pages", 8, "--round.deadline", 0.5, "--axons.wait_seconds", 1)
    late = gpus.validator([miner], *slow, rounds=1, run="late")
    late.ended(1)
    assert "no gradient from 1 miner (late" in late.err
    gpus.train([miner], rounds=2)


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_the_doctor_finds_a_small_and_wrong_gpu(gpus):
    argv = ["doctor", "miner", *gpus.common(), "--device", gpus.second, "--axon.port", 0, "--model.preset", "tiny"]
    doctor = gpus.start("doctor", [*argv, "--gradient.compile", "off", "--json"], memory=310_000_000, wrong=True)
    doctor.ended(1)
    found = {each["check"]: (each["severity"], each["text"]) for each in json.loads(doctor.out)["findings"]}
    assert (found["kernels"][0], found["gradient"][0]) == ("note", "error")
    assert "micro-batch halved" in found["kernels"][1]
    assert "computes a wrong gradient" in found["gradient"][1]


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_evaluate_and_sample_on_a_full_or_missing_gpu_name_the_cpu(gpus):
    gpus.train([gpus.miner()], rounds=1)
    run = gpus.folder / "run"
    for argv in (("sample", "--run.dir", run), ("evaluate", "--model", run, "--data.source", gpus.source)):
        missing = gpus.start(argv[0], [*argv, "--device", "cuda:99"])
        assert "use --device cpu" in missing.complaint()
        full = gpus.start(argv[0], [*argv, "--device", gpus.second], memory=1_000_000)
        full.ended(1)
        assert full.err.endswith("has too little free memory for this model; use --device cpu\n")
