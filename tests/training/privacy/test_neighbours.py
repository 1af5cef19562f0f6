"""Whatever the files are like, one record or person changes what a site sends by no more than the noise covers."""

from dataclasses import asdict

import msgspec
import pytest
import torch

from fedgpt2.config import Model
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.network import random_weights
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.sites import Count, SiteRequest, Terms
from tests.data.sites.drawn_files import FORMS, draw
from tests.training.privacy.home import untied
from tests.training.privacy.site import Served, adapted

BYTES = CustomTokenizer(train_bpe([], 257), END_OF_TEXT)
TERMS = Terms(epsilon=400.0, epochs=1.0)  # so little noise that bf16 shows a unit to within a hundredth
CONTEXT = 256  # which a drawn question needs, with a token for each byte
STEPS = 2
PAIRS = 2  # of each form, whose unit trains


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base") / "gpt2"
    size = Model(f"1x2x16x{CONTEXT}x257")
    write_model(folder, size, BYTES, random_weights(size.shape, 0))
    return adapted(folder, 0.05)


def all_sent(data, folder, model):
    """Return the count, the sum of each step, and the rest of all messages."""
    reading = {name: value for name, value in asdict(data).items() if name not in ("source", "cache")}
    with Served(data.source, folder, model.shape, BYTES, epsilon="400", seq_len=CONTEXT, **reading) as site:
        answers = [site.ask(SiteRequest("size", terms=TERMS), model.weights)]
        for step in range(1, STEPS + 1):
            answers.append(
                site.ask(SiteRequest("gradient", terms=TERMS, schedule=untied(STEPS, STEPS)), model.weights, step)
            )
        answers.append(site.ask(SiteRequest("losses", terms=TERMS), model.weights))
    messages, (count, *sums, done) = zip(*answers, strict=True)
    rest = [msgspec.structs.replace(each, blob=None) for each in messages], done, [*map(len, sums)]
    sums = torch.stack([torch.frombuffer(bytearray(each), dtype=torch.float32) for each in sums])
    return msgspec.json.decode(count, type=Count), sums, rest


def is_accepted(data):
    try:
        return bool(read_records(data).entries)
    except (CorpusError, UsageError):
        return False


@pytest.mark.usefixtures("_quick_sites")
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "block",
    [pytest.param(0, marks=pytest.mark.slow), *(pytest.param(n, marks=pytest.mark.slow(ci=False)) for n in (1, 2))],
)
def test_a_unit_moves_one_sum_and_the_count_by_at_most_one(model, tmp_path, monkeypatch, seed_keys, form, block):
    seeds = (number * len(FORMS) + FORMS.index(form) for number in range(100 * block, 100 * block + 100))
    pairs = ((seed, draw(seed, tmp_path / str(seed))) for seed in seeds)
    accepted = (each for each in pairs if all(map(is_accepted, each[1])))
    trained = 0
    while trained < PAIRS:
        seed, pair = next(accepted)
        sent = []
        for side, data in enumerate(pair):
            folder = tmp_path / f"{seed}-{side}"
            monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
            seed_keys()  # both get the same noise
            sent.append(all_sent(data, folder, model))
        (count, sums, rest), (other_count, other_sums, other_rest) = sent

        *unmoved, moved = sorted((sums - other_sums).norm(dim=1).tolist())
        assert moved < 1.01, seed
        assert not any(unmoved), seed
        # A noised count below two is sent as none.
        assert abs(count.rows - other_count.rows) <= 1 or {count.rows, other_count.rows} == {0, 2}, seed
        assert (count.persons, rest) == (other_count.persons, other_rest), seed
        trained += moved > 0
