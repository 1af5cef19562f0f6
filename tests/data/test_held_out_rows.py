"""No row that a model was trained on is ever reported as held out."""

import json
import random

import pytest

from fedgpt2.config import Data, DataSource
from fedgpt2.data.held_out_rows import Seen, Sides
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.sites.own_data import read_own
from fedgpt2.data.sources import open_corpus, open_source
from fedgpt2.model.chat.template import plain_template


def written(folder, rows, name="rows.jsonl"):
    file = folder / name
    file.unlink(missing_ok=True)
    file.write_text("".join(json.dumps({"question": question, "answer": answer}) + "\n" for question, answer in rows))
    return {"source": str(file), "cache": str(folder / "cache")}


def new_rows(draw, count):
    return [(f"What of {draw.randrange(10**9)}?", draw.choice(["yes", "no"])) for _ in range(count)]


def changed(draw, rows):
    """Edit some answers, drop and add rows, ask a question twice, and reorder all."""
    rows = [(question, "maybe" if draw.random() < 0.3 else answer) for question, answer in rows]
    rows = draw.sample(rows, draw.randint(min(6, len(rows)), len(rows))) + new_rows(draw, draw.choice([0, 3, 40]))
    rows.append((draw.choice(rows)[0], "again"))
    draw.shuffle(rows)
    return rows


def questions_in(text):
    return {part.partition("\n")[0] for part in text.split("User: ")[1:]}


def in_pool(source, pool):
    source = source.unpacked or source
    return questions_in("".join(text for page in range(source.pools[pool]) for text in source.documents(pool, page)))


@pytest.mark.parametrize("seed", range(6))
def test_from_run_to_run_no_trained_question_is_measured_or_asked(tmp_path, seed):
    draw = random.Random(seed)  # noqa: S311
    rows = new_rows(draw, draw.choice([8, 30, 120]))
    trained, earlier, reported = set(), Seen(), 0
    for run in range(4):
        held_out = "off" if (seed, run) == (1, 1) else ""
        corpus = open_corpus(Data(**written(tmp_path, rows), held_out=held_out), 64, seed)
        corpus.earlier = earlier
        own = corpus.source.sides()
        sides = Sides(own.trained, own.held_out, earlier)
        trained |= in_pool(corpus.source, Pool.ASSIGN)
        measured = corpus.tokenizer.decode(corpus.validation(64).tokens.ravel().tolist()).decode()

        rows = changed(draw, rows)
        files = Files.of(DataSource(**written(tmp_path, rows)), lambda _: None).by(Rules(template=plain_template()))
        asked = {chat.messages[0].content for chat in sides.reported(read_chats(files))}
        assert not asked & trained
        assert held_out or not questions_in(measured) & trained
        reported += len(questions_in(measured))
        earlier = sides.seen
    assert reported


@pytest.mark.parametrize("seed", range(4))
def test_no_site_trains_on_a_question_that_another_holds_out(tmp_path, seed):
    draw = random.Random(seed)  # noqa: S311
    rows = new_rows(draw, 200)
    files = [written(tmp_path, changed(draw, draw.sample(rows, size)), f"{size}.jsonl") for size in (9, 25, 100, 200)]
    sites = [read_own(DataSource(**each)) for each in files]
    held_out = set().union(*(in_pool(site, Pool.REPORT) for site in sites))
    assert held_out
    assert not any(held_out & in_pool(site, Pool.ASSIGN) for site in sites)


def test_a_question_that_all_rows_share_does_not_put_them_on_one_side(tmp_path):
    source = open_source(DataSource(**written(tmp_path, [("Tell me a joke.", f"Joke {n}") for n in range(200)])))
    assert 8 < source.header.account.held_out < 35


def test_plain_documents_of_an_earlier_run_are_not_measured(tmp_path):
    def opened(numbers, **settings):
        file = tmp_path / f"{len(numbers)}.jsonl"
        file.write_text("".join(json.dumps(f"Story {n}. " + "It rains. " * 20) + "\n" for n in numbers))
        return open_corpus(Data(str(file), cache=str(tmp_path / "cache"), **settings), 64, 1)

    corpus = opened(range(200))
    corpus.earlier = opened(range(100), held_out="off").source.sides().seen
    text = corpus.tokenizer.decode(corpus.validation(64).tokens.ravel().tolist()).decode()
    numbers = {int(part.partition(".")[0]) for part in text.split("Story ")[1:]}
    assert min(numbers) >= 100
