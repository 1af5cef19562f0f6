"""A GPT-2 with a tokeniser of its own gives the tokens and the loss that transformers gives, also after training."""

import json

import numpy as np
import pytest
import tokenizers
import torch
import transformers
from tokenizers import decoders, models, normalizers, pre_tokenizers, trainers

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.config import Data, Model, Run, SimulationConfig
from fedgpt2.data.token_cache import pack, page_windows
from fedgpt2.errors import UsageError
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.pretrained.tokenizer import read_tokenizer
from fedgpt2.tools.simulate.program import simulate
from tests.model.pretrained.folders import bare_model, change_json
from tests.model.tokenizer.tokenizer_files import paragraphs

SPARE_ROWS = 24
ODD = ["", "  Two  spaces\n", "ﬁ ½ 猫 🙂", "<pad> x</s>"]


def byte_level(script, folder, special):
    """Write vocab.json and merges.txt, as the trainers of 2020 did."""
    trained = tokenizers.ByteLevelBPETokenizer()
    trained.train_from_iterator(paragraphs(script, 300), 1000, special_tokens=special, show_progress=False)
    trained.save_model(str(folder))


def russian(folder):
    """With `<|endoftext|>` as token 1, as transformers saves it today."""
    byte_level("cyrillic", folder, ["<pad>", "<|endoftext|>"])
    saved = transformers.GPT2Tokenizer.from_pretrained(folder, pad_token="<pad>")  # noqa: S106
    saved.save_pretrained(folder)


def older_russian(folder):
    """Without tokenizer.json; its end of text is `</s>`, and it puts a space before a text."""
    byte_level("cyrillic", folder, ["<s>", "<pad>", "</s>", "<unk>"])
    roles = {f"{role}_token": name for role, name in (("bos", "<s>"), ("eos", "</s>"), ("unk", "<unk>"))}
    (folder / "special_tokens_map.json").write_text(json.dumps(roles))
    (folder / "tokenizer_config.json").write_text('{"add_prefix_space": true}')


def korean(folder):
    """A BPE of characters with a normaliser, in the manner of SentencePiece."""
    trained = tokenizers.Tokenizer(models.BPE(unk_token="<unk>"))  # noqa: S106
    trained.normalizer = normalizers.NFKC()
    trained.pre_tokenizer, trained.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    special = ["<s>", "</s>", "<pad>", "<unk>"]
    trainer = trainers.BpeTrainer(vocab_size=1000, special_tokens=special, show_progress=False)
    trained.train_from_iterator(paragraphs("korean", 300), trainer)
    transformers.PreTrainedTokenizerFast(tokenizer_object=trained, eos_token=special[1]).save_pretrained(folder)


@pytest.fixture(scope="module", params=[russian, older_russian, korean])
def published(request, tmp_path_factory):
    """A model's folder that transformers wrote, and the script of its text."""
    folder = tmp_path_factory.mktemp("published")
    request.param(folder)
    sizes = {"n_layer": 2, "n_head": 2, "n_embd": 16, "n_positions": 32, "vocab_size": 1000 + SPARE_ROWS}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, initializer_range=0.3)).save_pretrained(folder)
    return folder, "korean" if request.param is korean else "cyrillic"


def compare(ours, folder, script):
    """Check tokens and loss of a model against those that transformers computes from a folder."""
    theirs, texts = transformers.AutoTokenizer.from_pretrained(folder), [*paragraphs(script, 20, seed=0), *ODD]
    expected = [token for text in texts for token in (theirs.eos_token_id, *theirs.encode(text))]
    tokens = pack(texts, ours.tokenizer)
    assert tokens.tolist() == expected
    windows = page_windows(tokens, 31)
    ids = torch.from_numpy(windows.astype(np.int64))
    their_loss = transformers.GPT2LMHeadModel.from_pretrained(folder).eval()(ids, labels=ids).loss.item()
    loss = mean_loss(ours.network, windows, micro_batch=8, precision="fp32")
    print(f"{len(expected)} equal tokens; loss {loss:.6f}, transformers {their_loss:.6f}")  # noqa: T201
    assert loss == pytest.approx(their_loss, abs=1e-5)


@pytest.mark.slow
def test_tokens_and_loss_are_those_of_transformers(published):
    folder, script = published
    model = open_any(folder)
    compare(model, folder, script)
    (text,) = paragraphs(script, 1)
    assert model.tokenizer.decode(model.tokenizer.encode(text).tolist()).decode().strip() == text


@pytest.mark.slow
@pytest.mark.parametrize(
    "published",
    [russian, *(pytest.param(each, marks=pytest.mark.slow(ci=False)) for each in (older_russian, korean))],
    indirect=True,
)
def test_a_run_keeps_the_tokeniser_and_exports_it(published, tmp_path):
    folder, script = published
    (tmp_path / "text.txt").write_text("\n\n".join(paragraphs(script, 400)))
    data = Data(source=str(tmp_path / "text.txt"), cache=str(tmp_path / "cache"), max_slots=2)
    simulate(
        SimulationConfig(
            miners=1, rounds=2, model=Model(init=str(folder)), data=data, run=Run(dir=str(tmp_path / "run"), threads=1)
        )
    )
    trained = open_any(tmp_path / "run")
    assert trained.tokenizer.name == open_any(folder).tokenizer.name
    compare(trained, fedgpt2.export(tmp_path / "run", tmp_path / "out").path, script)
    assert open_any(tmp_path / "out").tokenizer.name == trained.tokenizer.name
    assert transformers.AutoConfig.from_pretrained(tmp_path / "out").eos_token_id == trained.tokenizer.end_of_text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("special", "stated", "end"), [(["<s>", "<e>"], 1, 1), (["<s>", "</s>"], 50256, 1), ([], 0, 1000)]
)
def test_the_end_of_text_is_found_if_no_file_names_it(tmp_path, special, stated, end):
    trained = tokenizers.ByteLevelBPETokenizer()
    trained.train_from_iterator(paragraphs("cyrillic", 300), 1000, special_tokens=special, show_progress=False)
    trained.save(str(tmp_path / "tokenizer.json"))
    bare_model(tmp_path, 1000)
    change_json(tmp_path / "config.json", eos_token_id=stated)
    model = open_any(tmp_path)
    assert (model.tokenizer.end_of_text, model.network.shape.vocab_size) == (end, max(1000, end + 1))


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_merges_are_read_as_windows_saves_them_but_not_if_cut_short(tmp_path, encoding):
    older_russian(tmp_path)
    name, lines = read_tokenizer(tmp_path)[0].name, (tmp_path / "merges.txt").read_text("utf-8").splitlines()
    (tmp_path / "merges.txt").write_bytes("\r\n".join(lines).encode(encoding))
    assert read_tokenizer(tmp_path)[0].name == name
    (tmp_path / "merges.txt").write_bytes("\r\n".join(lines[:400]).encode(encoding))
    with pytest.raises(UsageError, match=r"merges\.txt is incomplete"):
        read_tokenizer(tmp_path)


def test_a_model_must_have_rows_for_its_tokeniser(tmp_path):
    bare_model(tmp_path, 500)
    with pytest.raises(UsageError, match="GPT-2's tokeniser has 50,257 tokens"):
        open_any(tmp_path)
    byte_level("cyrillic", tmp_path, ["<|endoftext|>"])
    with pytest.raises(UsageError, match="the tokeniser there has 1,000 tokens"):
        open_any(tmp_path)
