"""Unusually long conversations stay whole in sequences of their own, and the others keep their length."""

from dataclasses import replace

import numpy as np
import pytest

from fedgpt2.batch import Batch
from fedgpt2.data.dataset import ReceivedData
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import corpus_for, divide, notices, open_source
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.protocol.deal import Range
from tests.data.packing.test_packed_pages import PAIRS, expected, record, settings
from tests.data.writers import lines, save
from tests.support.packed_conversations import conversations, with_long_ones

HELD_OUT = [["Well?", "Yes."], ["Tell more. " * 50, "No."], ["And?", "So " * 70], ["Then?", "Nothing."]]
LONG = [["Go on. " * 100, "I do."], ["Why?", "Because " * 200, "And then?", "It ends."]]


def opened(config, begun=None):
    return divide(open_source(config, begun), config, 128, seed=1, longest=1024, begun=begun)


def data_with(folder, long, **more):
    held_out = save(folder / "held.jsonl", lines(map(record, HELD_OUT if long else HELD_OUT[::3])))
    return settings(folder, [*PAIRS, *long], held_out=str(held_out), **more)


@pytest.fixture
def config(tmp_path):
    return data_with(tmp_path, LONG)


def texts_in(batch, corpus):
    """Return the text and the learnt part of each conversation, up to its last target."""
    decode = corpus.tokenizer.decode
    found = [(tokens[: np.flatnonzero(learnt)[-1] + 1], tokens[learnt]) for tokens, learnt in conversations(batch)]
    return sorted(tuple(decode(part.tolist()).decode() for part in each) for each in found)


def test_a_batch_is_as_wide_as_its_longest_sequence_and_counts_all_alike():
    batch = with_long_ones(8)
    assert batch.lengths.tolist() == [8, 16, 8, 8, 32, 8]
    parts = batch.split([1, 2, 4])
    assert [(part.seq_len, part.n_tokens) for part in parts] == [(8, 8), (16, 8), (8, 16), (32, 16)]
    assert sum(part.weight for part in parts) == batch.weight == batch.n_targets / 8
    joined = Batch.join(parts)
    assert (joined.tokens == batch.tokens).all()
    assert (joined.loss_mask == batch.loss_mask).all()
    assert (joined.positions == batch.positions)[batch.loss_mask].all()
    assert batch[:0].tokens.shape == (0, 9)


@pytest.mark.parametrize("page_tokens", [100, 1 << 14])
def test_an_epoch_has_each_conversation_once_and_whole(config, monkeypatch, page_tokens):
    monkeypatch.setattr("fedgpt2.data.packing.packed_pages._PAGE_TOKENS", page_tokens)
    corpus = opened(config)
    size = corpus.size(0)
    steps = [corpus.sequences([Range(0, start, min(start + 3, size))]) for start in range(0, size, 3)]
    epoch = Batch.join(steps)
    assert (len(epoch), epoch.n_tokens) == (size, corpus.training_tokens())
    assert texts_in(epoch, corpus) == sorted(map(expected, [*PAIRS, *LONG]))
    assert sum(step.seq_len > corpus.manifest.seq_len for step in steps) <= len(LONG)
    assert any(line.startswith("long: 2 of the sequences") for line in notices(corpus.source))


def test_the_other_conversations_keep_the_length_that_they_have_alone(config, tmp_path):
    alone = opened(data_with(tmp_path / "short", [])).manifest
    assert b"longest" not in alone.to_bytes()
    corpus = opened(config)
    assert corpus.manifest.seq_len == corpus.sample().seq_len == alone.seq_len


def test_held_out_conversations_are_whole_too(config):
    corpus = opened(config)
    assert texts_in(corpus.validation(64), corpus) == sorted(map(expected, HELD_OUT))
    score = corpus.page_batch(Pool.SCORE, 0)
    drawn = corpus.score_batch(corpus.score_picks(bytes(32), 1, [], 8))
    assert texts_in(drawn, corpus) == texts_in(score, corpus)


def test_a_peer_gets_the_same_sequences_from_its_own_copy_or_from_the_validator(config, tmp_path):
    corpus = opened(config)
    manifest = Manifest.from_bytes(corpus.manifest.to_bytes())
    ranges = [Range(0, 0, 5), Range(0, 5, corpus.size(0))]
    own = corpus_for(replace(config, cache=str(tmp_path / "other")), manifest)
    sent = ReceivedData(manifest, {each: memoryview(corpus.rows([each]).tobytes()) for each in ranges})
    assert own.sequences(ranges).tobytes() == sent.sequences(ranges).tobytes() == corpus.sequences(ranges).tobytes()


def test_sent_sequences_must_be_as_many_and_as_long_as_the_order_and_the_manifest_say(config):
    corpus = opened(config)
    epoch = Range(0, 0, corpus.size(0))
    blob = memoryview(corpus.rows([epoch]).tobytes())
    as_rows = Range(0, 0, len(corpus.rows([epoch])))
    shorter = replace(corpus.manifest, longest=2 * corpus.manifest.seq_len)
    for manifest, named in ((corpus.manifest, as_rows), (shorter, epoch)):
        with pytest.raises(Refused, match=r"ext\.pages"):
            ReceivedData(manifest, {named: blob}).sequences([named])


def test_a_typed_length_cuts_unless_a_longest_one_is_typed_too(tmp_path):
    cut = opened(data_with(tmp_path, LONG, seq_len=64))
    assert (cut.manifest.seq_len, cut.manifest.longest) == (64, 0)
    both = opened(data_with(tmp_path, LONG, seq_len=64, longest=210))
    assert (both.manifest.seq_len, both.manifest.longest) == (64, 210)
    assert 64 < both.sequences([Range(0, 0, both.size(0))]).seq_len <= 210
    assert any("--data.longest" in line for line in notices(both.source))
    assert opened(data_with(tmp_path, LONG, longest=210)).manifest.longest == 210


def test_a_resumed_run_keeps_its_sequences_with_or_without_long_ones(config):
    with_long = opened(config).manifest
    all_long = opened(replace(config, seq_len=with_long.longest)).manifest
    for begun in (with_long, all_long):
        assert opened(config, begun).manifest == begun
        assert opened(replace(config, seq_len=begun.seq_len), begun).manifest == begun


def test_a_manifest_has_long_sequences_only_beside_shorter_conversations(config):
    manifest = opened(config).manifest
    for wrong in ({"longest": manifest.seq_len}, {"source": "documents"}):
        with pytest.raises(CorpusError, match="manifest"):
            replace(manifest, **wrong)
