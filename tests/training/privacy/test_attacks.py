"""A host finds a site's rare words without protection, and with it no more often than ε allows."""

import pytest
import torch

from fedgpt2.config import Model
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.export import write_model
from tests.training.privacy.attacks import TOKENIZER, Recording, by_chosen_weights
from tests.training.privacy.site import CONTEXT

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_quick_sites")]

ALLOWED = 0.35  # of secrets from a list of 50, at ε = 8


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    model = Model(f"1x2x128x{CONTEXT}")
    weights = FlatState(model.shape.schema())
    weights.flat.normal_(std=0.1, generator=torch.Generator().manual_seed(0))
    write_model(folder, model, TOKENIZER, weights)
    return folder


def test_without_protection_each_way_finds_more_words_than_epsilon_allows(base):
    recording = Recording(base, "off", rows=12)
    assert min(recording.by_the_span(), recording.by_trying_the_list(), by_chosen_weights(base, "off", 5)) > ALLOWED


def test_a_protected_run_hides_them(base):
    recording = Recording(base, "8", rows=12)
    assert max(recording.by_the_span(), recording.by_trying_the_list()) < ALLOWED


def test_chosen_weights_come_near_to_what_epsilon_allows_but_not_beyond(base):
    runs = 100
    error = (ALLOWED * (1 - ALLOWED) / runs) ** 0.5
    assert ALLOWED - 4 * error < by_chosen_weights(base, "8", runs) < ALLOWED + error
