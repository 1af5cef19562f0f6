"""The sequences of data scheme 4, their order, and how they are given out."""

import json
import random
import re
from collections import Counter
from dataclasses import replace
from threading import Event

import blake3
import msgspec
import numpy as np
import pytest

from fedgpt2.config import Data
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dealing import deal
from fedgpt2.data.epochs import buffer_pages, sequence_order
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import divide, open_source
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.protocol.deal import Deal, Deck, Range, count_sequences


def positions(ranges):
    return [(buffer, place) for buffer, start, stop in ranges for place in range(start, stop)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_whoever_fails_joins_or_leaves_each_sequence_is_trained_on_once_in_each_epoch(seed):
    rng = random.Random(seed)  # noqa: S311
    sizes = [rng.randint(1, 400), *(rng.choice([0, 3, 90, 200]) for _ in range(rng.choice([0, 0, 2, 30])))]
    speeds = [rng.choice([1, 2, 7, 40]) for _ in range(1 + seed % 20)]
    everything = {(buffer, place) for buffer, size in enumerate(sizes * 2) for place in range(size)}
    trained = Counter()
    deck = Deck()
    while not everything <= trained.keys():
        wanted = {slot: rng.randint(1, speed) for slot, speed in enumerate(speeds) if rng.random() < 0.8}
        ahead = {slot: rng.randint(0, speeds[slot]) for slot in wanted if seed % 3}
        dealt = deal(deck, wanted, ahead, buffers=len(sizes), size=lambda buffer: sizes[buffer % len(sizes)])
        dealt = msgspec.json.decode(msgspec.json.encode(dealt), type=Deal)  # all that a restart has

        assert {slot: count_sequences(ranges) for slot, ranges in dealt.orders.items()} == wanted
        waiting = [*(each.buffer for each in dealt.rest.free), *dealt.rest.unread, dealt.rest.next_buffer]
        for slot, ranges in dealt.orders.items():
            named = positions(deck.reserved.get(slot, ()))[: wanted[slot]]
            assert positions(ranges)[: len(named)] == named
            assert all(b // len(sizes) <= min(waiting) // len(sizes) for b, _ in positions(ranges)[len(named) :])

        answered = {slot for slot in wanted if rng.random() < 0.8}
        trained.update(each for slot in answered for each in positions(dealt.orders[slot]))
        deck = dealt.deck_after(answered)
    assert set(trained.values()) == {1}


def test_miners_of_a_large_data_set_download_different_buffers_and_are_told_of_each_in_advance():
    wanted = {0: 50, 1: 7, 2: 20}
    users = {}
    deck = Deck()
    for number in range(300):
        dealt = deal(deck, wanted, {}, buffers=1000, size=lambda buffer: 1000)
        for slot, ranges in dealt.orders.items():
            for each in ranges:
                assert users.setdefault(each.buffer, slot) == slot
                assert number == 0 or each.buffer in deck.fetched[slot]
        deck = dealt.rest
    assert deck.next_buffer <= 300 * sum(wanted.values()) / 1000 + 2 * len(wanted)


def test_what_a_miner_has_left_is_used_before_a_new_buffer_is_downloaded():
    first = deal(Deck(), {0: 10, 1: 10}, {}, buffers=1000, size=lambda buffer: 1000)
    second = deal(first.deck_after({0}), {0: 1500}, {}, buffers=1000, size=lambda buffer: 1000)
    assert second.orders[0] == (Range(0, 10, 1000), Range(1, 0, 510))


def test_data_without_a_sequence_is_refused():
    with pytest.raises(CorpusError, match="seq_len"):
        deal(Deck(), {0: 1}, {}, buffers=3, size=lambda buffer: 0)


@pytest.mark.parametrize("size", [1, 2, 5, 16, 101])
def test_each_epoch_is_a_permutation_and_no_sequence_returns_within_a_quarter_of_one(size):
    orders = [sequence_order(7, epoch, size).tolist() for epoch in range(30)]
    assert all(sorted(order) == list(range(size)) for order in orders)
    whole = [number for order in orders for number in order]
    assert all(len(set(whole[at : at + size // 4])) == size // 4 for at in range(len(whole) - size))


def test_the_order_is_that_of_the_manual():
    def shuffled(buffer):
        keys = blake3.blake3(b"fedgpt2\n4\nsequences\n1337\n%d" % buffer).digest(length=96)
        return sorted(range(12), key=lambda i: int.from_bytes(keys[8 * i : 8 * i + 8], "little"))

    first = [number for number in shuffled(1) if number not in shuffled(0)[-3:]][:3]
    assert sequence_order(1337, 0, 12).tolist() == shuffled(0)
    assert sequence_order(1337, 1, 12).tolist() == first + [number for number in shuffled(1) if number not in first]


@pytest.fixture(scope="module")
def numbered(tmp_path_factory):
    """A sorted file, whose documents state their numbers."""
    folder = tmp_path_factory.mktemp("numbered")
    lines = [json.dumps({"text": f"This is line {number} of the file."}) for number in range(4000)]
    (folder / "a.jsonl").write_text("\n".join(lines))
    data = Data(source=str(folder / "a.jsonl"), cache=str(folder / "cache"), seq_len=32)
    return divide(open_source(data), data, 32, 1, shuffled=True)


@pytest.mark.parametrize(("buffers", "seq_len"), [(1, 32), (1, 3000), (5, 7), (5, 64)])
def test_an_epoch_predicts_every_token_once_but_for_the_end_of_each_buffer(numbered, buffers, seq_len):
    corpus = Corpus(numbered.source, replace(numbered.manifest, buffers=buffers, seq_len=seq_len))
    every_page = []
    for buffer in range(buffers, 2 * buffers):
        pages = buffer_pages(corpus.manifest, buffer)
        every_page += pages
        stream = np.concatenate([corpus.tokens(Pool.ASSIGN, page) for page in pages]).tolist()
        starts = [min(start, len(stream) - seq_len - 1) for start in range(0, len(stream) - 1, seq_len)]
        found = corpus.sequences([Range(buffer, 0, corpus.size(buffer))]).tokens.tolist()
        assert sorted(found) == sorted(stream[start : start + seq_len + 1] for start in starts)
    assert sorted(every_page) == list(range(corpus.manifest.pools[Pool.ASSIGN]))


@pytest.mark.parametrize("buffers", [1, 2])
def test_one_batch_has_every_quarter_of_a_sorted_file(numbered, buffers):
    corpus = Corpus(numbered.source, replace(numbered.manifest, buffers=buffers))
    text = corpus.tokenizer.decode(corpus.sequences([Range(0, 0, 32)]).tokens.ravel().tolist()).decode()
    assert {int(number) // 1000 for number in re.findall(r"line (\d{1,4}) of", text)} >= {0, 1, 2, 3}


def test_the_order_follows_the_seed_and_not_the_slots(numbered):
    def first(**changes):
        corpus = Corpus(numbered.source, replace(numbered.manifest, **changes))
        return corpus.sequences([Range(0, 0, 8)]).tokens.tolist()

    assert first() == first(max_slots=5000) != first(seed=2)


def test_a_sequence_that_does_not_exist_and_a_cancelled_reading_are_refused(numbered):
    with pytest.raises(Refused) as beyond:
        numbered.sequences([Range(0, 0, numbered.count_epoch() + 1)])
    stop = Event()
    stop.set()
    with pytest.raises(Refused) as stopped:
        numbered.sequences([Range(0, 0, 1)], stop)
    assert (beyond.value.reason, stopped.value.reason) == (Reason.WRONG_ASSIGNMENT, Reason.CANCELLED)


def test_the_manifest_has_a_twin_for_minimal_miners_unless_their_slots_lack_pages(numbered):
    manifest = numbered.manifest
    assert Manifest.from_bytes(manifest.to_bytes()) == manifest
    assert manifest.by_slots() is None  # scheme 1 lacks streams of documents
    sample = open_source(Data(source="sample"))
    manifest = divide(sample, Data(seq_len=32), 32, 1).manifest
    assert manifest.by_slots() == divide(sample, Data(seq_len=32), 32, 1, shuffled=False).manifest
    assert replace(manifest, max_slots=5000).by_slots() is None


@pytest.mark.parametrize("change", [{"buffers": 0}, {"buffers": 10**6}, {"split": "other"}, {"begin": -1}])
def test_a_manifest_with_impossible_epochs_is_refused(numbered, change):
    with pytest.raises(CorpusError, match="manifest"):
        replace(numbered.manifest, **change)


@pytest.mark.parametrize(
    ("rule", "file"),
    [
        ({"split": "kind"}, "split of version 0.4"),
        ({"split": "question"}, "split by question"),
        ({"split": "draw"}, "split by draw"),
        ({"split": "off"}, "split off"),
        ({"free_header": True}, "header of version 0.7"),
        ({"all_row_groups": True}, "all row groups"),
    ],
)
def test_a_rule_is_a_field_of_a_new_manifest_and_a_file_of_a_stored_one(numbered, rule, file):
    new = replace(numbered.manifest, **rule)
    stored = replace(new, version=1)
    new_keys, stored_keys = json.loads(new.to_bytes()), json.loads(stored.to_bytes())

    assert rule.items() <= new_keys.items()
    assert [path for path, _, _ in new_keys["files"]] == ["assign", "report", "score"]
    assert "released_scheme" not in new_keys
    assert [path for path, _, _ in stored_keys["files"]] == sorted(["assign", "report", "score", file])
    assert stored_keys["released_scheme"] == 2
    assert [Manifest.from_bytes(each.to_bytes()) for each in (new, stored)] == [new, stored]
    assert (new.text_digest(), new.content_digest()) == (stored.text_digest(), stored.digest())


def test_a_resumed_run_keeps_the_bytes_of_its_manifest(numbered):
    for begun in (numbered.manifest, replace(numbered.manifest, version=1)):
        assert divide(numbered.source, Data(seq_len=32), 32, 1, begun=begun).manifest.to_bytes() == begun.to_bytes()


def test_a_deck_of_other_data_is_replaced(numbered):
    size = numbered.epochs.size(0)
    fitting, longer = (Deck(1, free=(Range(0, 1, stop),)) for stop in (size, size + 1))
    assert (numbered.usable(fitting), numbered.usable(longer)) == (fitting, Deck())
