"""Measure the memory of LoRA at rank 16, beside what the program predicts. Prints JSON.

    python -m benchmarks.fine_tuning.lora_memory gpu 1B --card 8
    python -m benchmarks.fine_tuning.lora_memory gpu 8B --card 24 [--bits 4]
    python -m benchmarks.fine_tuning.lora_memory cpu 1.0B

`gpu` plays a host with three friends, in sequences of 1,024 tokens, on the emulated GPU of `shapes_only.py`. That has
no numbers, but counts every tensor, and fails beyond the card's size. The base is read from a file of zeros. The host's
miner answers a streaming order; the validator holds four contributions, tries and takes a step, and audits. These run
one after the other, and fragmentation is not emulated. A pass uses what the card leaves, so the peak follows --card.

`sample` writes text on the same emulator.

`cpu` lets `fedgpt2 train` take three steps on random weights. Its peak must be within a fifth of the prediction.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import structs
from tests.gpu import second_device, shapes_only
from tests.gpu.test_streaming_memory import streaming_order

import fedgpt2
from benchmarks.bench.report import commit, hardware
from benchmarks.data.speeches import speeches
from benchmarks.timing import timed
from fedgpt2.api.gpu_share import share_gpu
from fedgpt2.api.runs import open_run
from fedgpt2.cli.parsing import parse
from fedgpt2.config import Gradient, Lora, Model, ReversePort, TrainConfig, ValidatorConfig
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.model.device.memory import peak_memory
from fedgpt2.model.families.spec import family_named
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, sized, with_base
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.tensors import write_header
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import ModelShape
from fedgpt2.validator.machine_requirements import check_device, host_memory
from fedgpt2.validator.startup import resolved
from fedgpt2.validator.step.device_memory import leaving
from fedgpt2.validator.step.device_needs import host_bytes, miner_bytes
from fedgpt2.validator.step.training_state import Training

CONTEXT = 500_000_000  # bytes of the card that the driver takes
MODELS = {
    "tiny": "llama:2x2x64x1024x512",
    "1.0B": 'llama:16x32x2048x8192x16384{"num_key_value_heads":8}',  # the next one with a smaller vocabulary
    "1B": 'llama:16x32x2048x8192x128256{"num_key_value_heads":8}',  # Llama-3.2-1B
    "8B": 'llama:32x32x4096x8192x128256{"intermediate_size":14336,"num_key_value_heads":8,"tie_word_embeddings":false}',
}
_VOCABULARY = {"vocab_size": 100_352, "hidden_size": 2048, "pad_token_id": None}
CONFIGS = {  # models that transformers describes, in about the sizes of their published ones of 1B parameters
    "gpt_neox": {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "num_attention_heads": 8},
    "olmo2": _VOCABULARY | {"intermediate_size": 8192, "num_hidden_layers": 16, "num_attention_heads": 16},
    "granite": _VOCABULARY | {"intermediate_size": 4096, "num_hidden_layers": 32, "num_key_value_heads": 8},
}
MACHINES = 4
HOST_GB = 32


def write_base(folder: Path, shape: ModelShape, *, random: bool) -> None:
    """Write a model in bf16, tensor by tensor, with a tokeniser of bytes. Zeros take no disk."""
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(model_config(shape)))
    (folder / "tokenizer.json").write_bytes(train_bpe([], 257))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_OF_TEXT}))
    with (folder / "model.safetensors").open("wb") as file:
        file.write(write_header(shape.schema(), "BF16"))
        file.truncate(file.tell() + 2 * shape.spec().parameters)
        for size in shape.schema().values() if random else ():
            values = torch.empty(size).uniform_(-0.03, 0.03) if len(size) == 2 else torch.ones(size)
            file.write(values.bfloat16().view(torch.uint8).numpy())


def on_gpu(folder: Path, bits: int, card: float) -> dict[str, Any]:
    """Do a round's work of the host's miner and validator."""
    import bitsandbytes  # noqa: F401  (before the emulator, or it would look for the libraries of CUDA)

    shapes_only.install()
    second_device.state.memory = int(card * 1e9) - CONTEXT
    device = torch.device("cuda:0")
    model = Model(init=str(folder / "base"))
    config = ValidatorConfig(model=model, lora=Lora(16, bits), validator=ReversePort(invite=True), tokens=20_000_000)
    config = resolved(replace(config, run=replace(config.run, dir=str(folder / "run"), patience=3)))
    config = replace(config, model=with_base(config.model))
    order = structs.replace(streaming_order("adamw"), model=config.model.shape)
    windows = np.zeros((config.run.score_windows, 1025), np.uint32)

    share = share_gpu(config, Gradient(), device, 1)
    with leaving(device, share.size):
        said = [check_device(config, device, MACHINES)]
        training = Training(config, share.validator)
        training.stream_from(training.weights.empty_like())
        held = sum(training.contributions.row(i) is not None for i in range(MACHINES))

        weights = training.weights.clone()
        strategy = Exact(share.gradient.micro_batch, "bf16", say=said.append)
        miner = TrainingCore(Trainer(device, strategy), OwnWeights(), weights.empty_like())
        miner.answer(order, order.parent, nullcontext(weights), windows[:2], HonestEncoder(), threading.Event())

        training.prepare()
        training.trial(1e-4, windows)
        training.keep_start()
        training.step(1e-4)
    return {
        "card_gb": card,
        "predicted_gb": (host_bytes(config) + CONTEXT) / 1e9,
        "predicted_friend_gb": miner_bytes(config, 1, algorithm_of_order(order)) / 1e9,
        "gb": (second_device.state.peak + CONTEXT) / 1e9,
        "host_gb": peak_memory() / 1e9,
        "contributions_on_gpu": held,
        "said": said,
        "holds": peak_memory() <= HOST_GB * 1e9,  # the emulator has raised an error if the card was too small
    }


def sampling(folder: Path, bits: int, card: float) -> dict[str, Any]:
    """Write a few tokens with the defaults of `sample`: by adapters and, in 16 bits, by a whole model."""
    import bitsandbytes  # noqa: F401

    model = with_base(sized(Model(init=str(folder / "base")), Lora(16, bits)))
    write_model(folder / "adapter", model, initial_tokenizer(model), FlatState(model.shape.schema()), adapter=True)
    shapes_only.install()
    second_device.state.memory = int(card * 1e9) - CONTEXT
    peaks = {}
    for name in ("adapter", "base") if bits == 16 else ("adapter",):
        gc.collect()
        second_device.state.peak = 0
        fedgpt2.sample(folder / name, "a" * 1000, tokens=3, temperature=0)
        peaks[f"{name}_gb"] = (second_device.state.peak + CONTEXT) / 1e9
    return peaks | {"card_gb": card, "host_gb": peak_memory() / 1e9, "holds": min(peaks.values()) > CONTEXT / 1e9}


def on_cpu(folder: Path, bits: int, seq_len: int) -> dict[str, Any]:
    """Run the whole command, with its evaluations and its export."""
    (folder / "my.txt").write_text(speeches()[:200_000], encoding="utf-8")
    flags = ["--model.init", str(folder / "base"), "--run.dir", str(folder / "run"), "--data.source", "my.txt"]
    flags += f"--lora.rank 16 --lora.bits {bits} --device cpu --rounds 3".split()
    flags += f"--data.seq_len {seq_len} --data.windows 1 --run.eval_windows 1".split()
    predicted = host_memory(resolved(parse(TrainConfig(), flags, prog="")), torch.device("cpu"), direct=True) / 1e9
    found, _ = timed(["-m", "fedgpt2", "train", *flags], folder)
    steps = sum(record.applied for record in open_run(folder / "run").records())
    holds = steps == 3 and abs(found["gb"] / predicted - 1) <= 0.2
    return found | {"seq_len": seq_len, "steps": steps, "predicted_gb": predicted, "holds": holds}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("device", choices=["gpu", "sample", "cpu"])
    parser.add_argument("model", choices=[*MODELS, *CONFIGS])
    parser.add_argument("--bits", type=int, default=16)
    parser.add_argument("--card", type=float, default=24.0, help="GB of the GPU")
    parser.add_argument("--seq_len", type=int, default=32, help="on the CPU")
    given = parser.parse_args()
    if given.model in CONFIGS:
        shape = family_named(given.model).stated(Path(), {"model_type": given.model, **CONFIGS[given.model]})
    else:
        shape = Model(MODELS[given.model]).shape
    document = {"commit": commit(), "hardware": hardware(), "parameters": shape.spec().parameters, "bits": given.bits}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        os.environ["HF_ASSETS_CACHE"] = str(folder / "assets")
        write_base(folder / "base", shape, random=given.device == "cpu")
        if given.device == "gpu":
            document |= on_gpu(folder, given.bits, given.card)
        elif given.device == "sample":
            document |= sampling(folder, given.bits, given.card)
        else:
            document |= on_cpu(folder, given.bits, given.seq_len)
    print(json.dumps(document))
    return 0 if document["holds"] else 1


if __name__ == "__main__":
    sys.exit(main())
