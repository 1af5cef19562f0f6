"""No site without protection trains on plain text that another one holds out."""

import json
import random
import re
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.config import DataSource, Privacy, ValidatorConfig
from fedgpt2.data.held_out_rows import draw_of, text_key
from fedgpt2.data.page_source import Pool
from fedgpt2.data.reading_rules import SPLIT_BY_QUESTION
from fedgpt2.data.sites.own_data import count_held_out, open_own, read_epoch, read_own, report_on, size_of
from fedgpt2.data.sources import open_source
from fedgpt2.errors import TooSmallError
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.protocol.deal import Range
from fedgpt2.validator.sites.manifest import manifest_for


def story(number, words=12):
    """Return a text of which no other has a word."""
    return " ".join(f"s{number}w{word}." for word in range(words))


def written(folder, name, records):
    rows = ({"text": each} if isinstance(each, str) else each for each in records)
    (folder / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return DataSource(source=str(folder / name), cache=str(folder / "cache"))


def new_run(seq_len=32):
    return manifest_for(ValidatorConfig(privacy=Privacy("off")), GPT2_TOKENIZER, plain_template(), seq_len)


def words_of(text):
    return set(re.findall(r"s\d+w\d+\.", text))


def in_pools(source, *pools):
    pages = (source.documents(pool, page) for pool in pools for page in range(source.pools[pool]))
    return words_of("".join(map("".join, pages)))


def sides(config, run):
    """Return the words in the sequences on which a site trains, and in those that it measures."""
    with closing(open_own(config, run, GPT2_TOKENIZER)) as data:
        batches = [read_epoch(data, Range(0, 0, size_of(data, bytes(32)).sequences))]
        batches += [data.validation(count)] if (count := count_held_out(data, 4096)) else []
    texts = ["|".join(GPT2_TOKENIZER.decode(row).decode() for row in each.tokens.tolist()) for each in batches]
    return words_of(texts[0]), words_of("".join(texts[1:]))


def chat(number):
    return {"messages": [{"role": "user", "content": story(number, 4)}, {"role": "assistant", "content": "Yes."}]}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3))])
def test_sites_of_any_size_agree_on_the_text_that_they_share(tmp_path, seed):
    draw = random.Random(seed)  # noqa: S311
    texts = [story(100 * seed + number, draw.choice([3, 12, 90])) for number in range(80)]
    books = [story(1000, 500), story(1001, 2500)]
    files = {
        "tiny": draw.sample(texts, 3),
        "small": draw.sample(texts, 20),
        "large": texts + books,
        "book": [f"\n  {books[0]}" + " " * 300],
        "mixed": [*draw.sample(texts, 40), books[1], *map(chat, range(2000, 2030))],
        "few": [*draw.sample(texts, 6), *map(chat, range(2000, 2004))],
    }
    found = [sides(written(tmp_path, f"{name}.jsonl", rows), new_run()) for name, rows in files.items()]
    trained, held_out = (set().union(*each) for each in zip(*found, strict=True))
    assert not trained & held_out
    assert 0.04 < len(held_out) / len(trained) < 0.25
    assert found[list(files).index("book")][1]


@pytest.mark.parametrize("records", [story, chat])
def test_a_site_without_a_validation_set_leaves_the_drawn_text_out(tmp_path, records):
    rows = [records(number) for number in range(300)]
    held_out = in_pools(read_own(written(tmp_path, "large.jsonl", rows)), Pool.SCORE, Pool.REPORT)
    drawn = [row for row in rows if words_of(json.dumps(row)) & held_out]
    small = written(tmp_path, "small.jsonl", [*(row for row in rows[:20] if row not in drawn), drawn[0]])
    trained, measured = sides(small, new_run(256))
    assert trained
    assert not measured
    assert not trained & held_out


def test_sequences_that_are_longer_than_the_held_out_text_do_not_get_it(tmp_path):
    config = written(tmp_path, "notes.jsonl", map(story, range(60)))
    held_out = in_pools(read_own(config), Pool.SCORE, Pool.REPORT)
    trained, measured = sides(config, new_run(1024))
    assert held_out
    assert not measured
    assert trained
    assert not trained & held_out


def test_parquet_files_and_files_that_train_has_read_are_split_like_all_others(tmp_path):
    texts = [story(number, 140) for number in range(200)]
    lines = written(tmp_path, "rows.jsonl", texts)
    table = replace(lines, source=str(tmp_path / "rows.parquet"))
    pq.write_table(pa.table({"text": texts}), table.source, row_group_size=8)
    drawn = words_of(" ".join(text for text in texts if draw_of(text_key(text.encode())) < 0.1))
    for config in (lines, table):
        open_source(config)
        assert in_pools(read_own(config), Pool.ASSIGN) == words_of(" ".join(texts)) - drawn


def test_a_site_whose_text_is_all_drawn_is_told_how_to_take_part(tmp_path):
    text = next(text for text in map(story, range(100)) if draw_of(text_key(text.encode())) < 0.1)
    config = written(tmp_path, "one.jsonl", [text])
    with pytest.raises(TooSmallError, match=r"--data\.held_out off"):
        open_own(config, new_run(), GPT2_TOKENIZER)
    assert sides(replace(config, held_out="off"), new_run())[0]


def test_a_stored_run_keeps_its_split(tmp_path):
    config = written(tmp_path, "notes.jsonl", map(story, range(300)))
    begun = replace(new_run(), split=SPLIT_BY_QUESTION)
    resumed = manifest_for(ValidatorConfig(privacy=Privacy("off")), GPT2_TOKENIZER, plain_template(), 32, begun)
    with closing(open_own(config, new_run(), GPT2_TOKENIZER)) as data:
        assert "held out" in " ".join(report_on(data))
        assert data.source.files() != open_source(config).files()
    with closing(open_own(config, resumed, GPT2_TOKENIZER)) as data:
        assert data.source.files() == open_source(config).files()
