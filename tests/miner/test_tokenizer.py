"""A run's own tokeniser reaches the miner by its digest, once; a wrong or harmful one fails only its order."""

import json
from functools import partial

import msgspec
import pytest

from fedgpt2.config import Data, DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.new_manifest import build_manifest
from fedgpt2.data.sources import corpus_for
from fedgpt2.data.token_cache import pack
from fedgpt2.errors import PeerError, Reason
from fedgpt2.model.gpt2 import uniform_weights
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, encode
from tests.model.tokenizer.tokenizer_files import changed, harmful

from .conftest import SHAPE

WIDE = 66_000  # the id of "e"


@pytest.fixture(scope="module")
def tokenizer():
    """The printable characters of ASCII, the space, and one merge."""
    vocab = {token: id_ for token, id_ in sorted(json.loads(changed())["model"]["vocab"].items()) if token.isascii()}
    model = {"type": "BPE", "vocab": vocab | {"Ġ": 300, "Ġt": 301, "e": WIDE}, "merges": [["Ġ", "t"]]}
    splitting = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True}
    return CustomTokenizer(json.dumps({"model": model, "pre_tokenizer": splitting}).encode(), 0)


@pytest.fixture
def own_text(tmp_path):
    return partial(corpus_for, DataSource("sample", cache=str(tmp_path / "tokens")))


def validator_with(miner, source, tokenizer, *, manifest_names=None):
    """A validator whose run has this tokeniser, and the `ext` of its orders."""
    manifest = build_manifest(source, Data(windows=4), SHAPE.block_size, 7, tokenizer=manifest_names or tokenizer)
    validator, blob = miner.validator(), Blob.of("json", b"", memoryview(tokenizer.file))
    validator.corpus = Corpus(source, manifest, manifest_names or tokenizer)
    validator.shape = msgspec.structs.replace(SHAPE, vocab_size=WIDE + 1)
    validator.blobs[blob.ref.digest] = blob
    return validator, {"tokenizer": [blob.ref.digest, blob.ref.length]}


@pytest.mark.slow
async def test_it_is_sent_once_and_golden(rig, source, tokenizer, own_text, golden):
    async with rig(text=own_text) as miner:
        validator, ext = validator_with(miner, source, tokenizer)
        order = validator.order(ext=ext, n=2, weights=uniform_weights(validator.shape))  # random ones differ by CPU
        work, accepted = await validator.post(order)
        await validator.send(accepted)
        answer = await validator.answer(work)
        _, later = await validator.post(validator.order(1, ext=ext, seed=2))
    assert isinstance(answer, Contribution)
    assert [lack.digest for lack in accepted.lacks[:2]] == [order.assignment.manifest, tokenizer.name.digest]
    assert len(later.lacks) == 1
    corpus, texts = validator.corpus, ["the tree", "a"]
    vectors = {"file": tokenizer.file.decode(), "texts": texts, "page": pack(texts, tokenizer).tobytes().hex()}
    vectors["manifest"] = corpus.manifest.to_bytes().decode()
    vectors |= {"order": encode(order).decode(), "accepted": encode(accepted).decode()}
    golden("tokenizer.json", vectors | {"windows": corpus.batch(corpus.assign(0, 0, 2)).tokens.tolist()})


async def test_order_and_manifest_must_name_the_same_one(rig, source, tokenizer, own_text):
    async with rig(text=own_text) as miner:
        validator, ext = validator_with(miner, source, CustomTokenizer(changed(), 0), manifest_names=tokenizer)
        assert await reason_for(validator, validator.order(0, ext=ext)) == Reason.DATA_UNAVAILABLE
        assert await reason_for(validator, validator.order(1)) == Reason.WRONG_MANIFEST
        assert await reason_for(validator, validator.order(2, ext={"tokenizer": "gpt2"})) == Reason.BAD_MESSAGE
        huge = {"tokenizer": ["0" * 64, MOST_BYTES + 1]}
        assert await reason_for(validator, validator.order(3, ext=huge)) == Reason.TOO_LARGE


@pytest.mark.slow
async def test_a_harmful_one_fails_its_order_and_the_miner_goes_on(rig, source, tokenizer, own_text, monkeypatch):
    async with rig(text=own_text) as miner:
        validator, ext = validator_with(miner, source, CustomTokenizer(harmful()["panic"], 0))
        monkeypatch.setattr(validator.corpus.cache, "tokenizer", tokenizer)  # so that the order can be written
        assert await reason_for(validator, validator.order(ext=ext)) == Reason.DATA_UNAVAILABLE
        validator, ext = validator_with(miner, source, tokenizer)
        assert isinstance(await validator.answer(await validator.ask(validator.order(1, ext=ext))), Contribution)
    assert sum("the tokeniser cannot encode" in line for line in miner.said) == 1


async def reason_for(validator, order):
    """Why the miner refuses an order, or fails it."""
    try:
        return (await validator.answer(await validator.ask(order))).reason
    except PeerError as error:
        return error.reason
