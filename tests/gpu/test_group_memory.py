"""A card needs little more memory in a group than alone.

The peaks are those of Llama-3.2-1B in small: with a sixteenth of its width, vocabulary and tokens, and with pieces
that are cut down alike, every tensor on the emulated card has 1/256 of its bytes.
"""

import gc
import threading
from dataclasses import replace

import numpy as np
import pytest
import torch

from fedgpt2.config import Data, Model, Optimizer, ReversePort, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model import output_head, precision_check
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.protocol.streaming import STREAMING, Fragment
from fedgpt2.training import memory_table, on_host
from fedgpt2.training.algorithms import algorithm_of_strategy
from fedgpt2.training.codec import dense, fragments
from fedgpt2.training.gradient import sketch
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.memory_table import MinerLayout
from fedgpt2.training.optim import optimizers
from fedgpt2.validator.step import device_memory, device_needs, evaluation
from fedgpt2.validator.step.device_needs import card_miner_needs, device_bytes
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.streaming_miner import StreamingMiner

DEVICE = torch.device("cuda:0")
SMALL_LLAMA = 'llama:16x4x128x64x8016{"num_key_value_heads":1,"intermediate_size":512}'
LENGTH = 64


def scale_down():
    for module, name, factor in (
        (fragments, "_BLOCKS_AT_A_TIME", 256),
        (on_host, "_AT_A_TIME", 256),
        (dense, "_AT_A_TIME", 256),
        (sketch, "_DEVICE_ROWS", 256),
        (optimizers, "ORTHOGONALISED", 256),
        (device_needs, "ORTHOGONALISED", 256),
        (device_memory, "_DRIVER", 256),
        (output_head, "_GPU_ROWS", 16),
        (precision_check, "_TOKENS", 16),
        (memory_table, "_LOGITS", 16),
        (device_needs, "LOSS_TOKENS", 16),
        (evaluation, "LOSS_TOKENS", 16),
    ):
        setattr(module, name, getattr(module, name) // factor)
    output_head.CHUNK.update({dtype: tokens // 16 for dtype, tokens in output_head.CHUNK.items()})
    device_needs.CONTEXT = 0


def small_run(optimizer):
    model = Model(SMALL_LLAMA, "some/model")
    typed = ValidatorConfig(model=model, validator=ReversePort(invite=True), optimizer=Optimizer(name=optimizer))
    return resolve(replace(typed, data=Data(seq_len=LENGTH)))


def recomputing():
    """A strategy that has found its card too small for the activations."""
    strategy = Exact(1, "bf16")
    strategy._fit = lambda _model, _length: (1, True)
    return strategy


def activation_bytes(shape):
    """The peak of a gradient, beside the weights and the gradient itself."""
    weights = random_weights(shape, 0).to(DEVICE)
    text = np.zeros((1, LENGTH + 1), np.uint16)
    recomputing()(build_network(shape, weights), text, out=weights.empty_like(), stop=threading.Event())
    found = second_device.state.peak - 2 * weights.flat.nbytes
    del weights
    gc.collect()
    second_device.state.peak = 0
    return found


def friends_peak(config, *, states):
    shape = config.model.shape
    workspace = Workspace(shape.schema(), 1 << 20, DEVICE, layout=MinerLayout.LEAN)
    miner = StreamingMiner(shape, workspace, recomputing(), config.optimizer.name, states=states, length=LENGTH)
    for name in ("fragment0of1x4", "fragment1of6x4"):  # the first is a closing round
        miner.answer(name)
    return second_device.state.peak


def validators_peak(config):
    second_device.state.memory = device_bytes(config, lean=True)
    training = Training(config, DEVICE)
    second_device.state.peak = 0  # it has claimed its estimate for a moment
    text = np.random.default_rng(0).integers(0, 8016, (4, LENGTH + 1), np.uint16)
    training.keep_start()
    training.aggregate.flat.copy_(training.gradient_before(text[:2]))
    training.prepare()
    training.trial(1e-4, text)
    training.step(1e-4)
    training.optimizer.prepare_outer(training.aggregate, Fragment(0, 6, 4), 0.5, 1.0)
    training.trial(1.0, text)
    return second_device.state.peak


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "states"),
    [("adamw", True), *(pytest.param(each, False, marks=pytest.mark.slow(ci=False)) for each in ("adamw", "muon"))],
)
@isolated
def test_a_friend_needs_18_bytes_a_parameter_and_the_host_22(optimizer, states):
    second_device.install()
    scale_down()
    config = small_run(optimizer)
    parameters = config.model.shape.spec().parameters
    activations = activation_bytes(config.model.shape)

    friend = friends_peak(config, states=states)
    assert friend - activations <= 18 * parameters
    share = friend / card_miner_needs(config, algorithm_of_strategy(STREAMING)).gpu
    assert (0.9 if optimizer == "adamw" else 0.8) < share <= 1

    gc.collect()
    validator = validators_peak(config)
    assert 0.8 < validator / device_bytes(config, lean=True) <= 1
    assert friend + validator - 2 * activations <= 22 * parameters  # each of the two processes has its passes
