"""Adapters fit themselves into the memory, and refusals name them."""

import numpy as np
import pytest
import torch

from fedgpt2.config import Model, ReversePort, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import SetupError
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.network import build_network
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator.machine_requirements import check_model
from fedgpt2.validator.notices.lora_advice import link_advice
from fedgpt2.validator.step.device_needs import host_bytes
from tests.model.lora.bases import WINDOWS, adapted, gradient_of, save_base, trained_weights

ONE = 'llama:16x32x2048x8192x128256{"num_key_value_heads":8}'
EIGHT = 'llama:32x32x4096x8192x128256{"intermediate_size":14336,"num_key_value_heads":8,"tie_word_embeddings":false}'
ADAPTERS = '+lora{"rank":16}'
DRIVER = 0.5e9


def host(preset):
    return resolve(ValidatorConfig(model=Model(preset, "some/model"), validator=ReversePort(invite=True)))


@pytest.mark.parametrize(("preset", "card"), [(ONE, 8e9), (EIGHT, 24e9)], ids=["1B", "8B"])
def test_a_host_with_friends_is_admitted_to_a_home_card(preset, card):
    assert host_bytes(host(preset + ADAPTERS)) + DRIVER < card < host_bytes(host(preset))


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize(("adapters", "flag"), [("", "--lora.rank 16"), (ADAPTERS, "--lora.bits 4")])
def test_a_refusal_names_the_flag_that_needs_less(adapters, flag, direct, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.machine_requirements.physical_memory", lambda: 16 * 10**9)
    with pytest.raises(SetupError, match=rf"{flag} .*needs [\d.]+ GB"):
        check_model(host(EIGHT + adapters), torch.device("cpu"), direct=direct)


def test_only_full_fine_tuning_gets_the_advice_for_slow_links():
    assert "0.9%" in link_advice(host(ONE))
    assert link_advice(host(ONE + ADAPTERS)) is None
    assert link_advice(resolve(ValidatorConfig())) is None


@pytest.mark.slow
def test_with_little_memory_gradients_and_audits_recompute_to_the_same_result(tmp_path, monkeypatch):
    shape = adapted(save_base(tmp_path))
    network = build_network(shape, trained_weights(shape))
    said = []
    strategy = Exact(2, "fp32", say=said.append)

    def results():
        factors = token_factors(network, WINDOWS, np.ones((2, 16), bool), shape.spec().names("matrix", layer=1))
        return gradient_of(network, strategy).flat, factors

    stored = results()
    assert not said
    monkeypatch.setattr("fedgpt2.model.lora.network.physical_memory", lambda: 0)
    torch.testing.assert_close(results(), stored, atol=1e-4, rtol=1e-4)
    assert "recomputed" in said[0]
