"""A run reports its held-out loss in bits per byte too, outside what the ledger hashes and followers get."""

import json
import math
from contextlib import closing
from dataclasses import replace

import pytest

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Data, Model, Run, SimulationConfig
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import corpus_for
from fedgpt2.errors import RunDirectoryError
from fedgpt2.reporting.observe.lines import round_line
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.tools.simulate.program import simulate
from tests.model.tokenizer.tokenizer_files import paragraphs


def config_in(folder, vocabulary):
    (folder / "text.txt").write_text("\n\n".join(paragraphs("cyrillic", 400)))
    data = Data(source=str(folder / "text.txt"), cache=str(folder / "cache"), max_slots=2)
    run = Run(dir=str(folder / "run"), eval_every=2, eval_windows=4)
    return SimulationConfig(miners=1, rounds=2, model=Model("1x1x8x16", vocabulary=vocabulary), data=data, run=run)


@pytest.mark.slow
@pytest.mark.parametrize("vocabulary", [0, 400])
def test_they_are_the_bits_of_the_held_out_text_over_its_bytes(tmp_path, vocabulary):
    config, run = config_in(tmp_path, vocabulary), tmp_path / "run"
    result = simulate(config)
    tokenizer = open_any(run).tokenizer
    corpus = corpus_for(config.data, read_manifest(run), tokenizer)
    targets = corpus.validation(4).tokens[:, 1:].ravel().tolist()
    text = tokenizer.decode(targets).replace(b"<|endoftext|>", b"")
    bits = result.document()["final_bits_per_byte"]
    assert bits == pytest.approx(result.final_val_loss * len(targets) / math.log(2) / len(text))
    assert [row.val_bits_per_byte for row in result.rounds] == [None, bits]
    with closing(Ledger(run / "ledger.sqlite", reading=True)) as ledger:
        assert f"{bits:.3f} bits/byte" in round_line(next(ledger.newest()))
        assert not any("bits_per_byte" in body for body in ledger.lines())


@pytest.mark.slow
def test_a_resumed_run_keeps_them_and_its_tokeniser(tmp_path):
    config, run = config_in(tmp_path, 400), tmp_path / "run"
    bits, file = simulate(config).final_bits_per_byte, (run / "tokenizer.json").read_bytes()
    (run / "rounds.jsonl").unlink()
    simulate(replace(config, rounds=3))
    assert json.loads((run / "rounds.jsonl").read_text().splitlines()[1])["val_bits_per_byte"] == bits
    assert (run / "tokenizer.json").read_bytes() == file
    with pytest.raises(RunDirectoryError, match=r"x400, not .*x500"):
        simulate(replace(config, model=replace(config.model, vocabulary=500)))
    (run / "tokenizer.json").write_bytes(file[:-1])
    with pytest.raises(RunDirectoryError, match=r"tokenizer\.json: .*restore it"):
        simulate(config)
