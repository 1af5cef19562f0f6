"""The parts of the benchmark of sites that need no machines."""

import csv
import json
from collections import Counter

import pytest
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

from benchmarks.sites import RECORD, SitesError
from benchmarks.sites.counter import right_rows
from benchmarks.sites.examples import Example, predict, tokenised
from benchmarks.sites.fedavg import batches_of_round
from benchmarks.sites.figures import claims, figures
from benchmarks.sites.measuring import Benchmark
from benchmarks.sites.runs import EPOCHS, ROUNDS, RUNS, Run
from benchmarks.sites.splits import SITES, read_rows, tables, write_rows
from fedgpt2.model.chat.template import plain_template

WORDS = ("<end>", "User:", "Assistant:", "a", "b", "c")


@pytest.fixture(scope="module")
def rows(tmp_path_factory):
    """The tables of a data set with six categories, in the layout of Banking77."""
    folder = tmp_path_factory.mktemp("data")
    for name in ("train", "test"):
        records = [(f"{name} {kind} {number}", f"kind_{kind}") for kind in range(6) for number in range(50)]
        with (folder / f"{name}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "category"), *records])
    return tables(folder, "all")


@pytest.fixture
def model():
    config = GPT2Config(n_layer=2, n_head=2, n_embd=16, vocab_size=len(WORDS), bos_token_id=0, eos_token_id=0)
    return GPT2LMHeadModel(config).eval()


@pytest.fixture
def tokenizer():
    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, eos_token=WORDS[0])


def results(**right):
    """Results on the unlike split, from the right answers of each way's seeds to 1,000 questions."""
    costs = {"seconds": 60, "cpu_seconds": 50, "bytes": 10**6, "commands": 3, "commit": "abc1234"}
    found = {}
    for way, seeds in right.items():
        for seed, count in enumerate(seeds, 1):
            name = Run(way, "all", "unlike", seed, has_length=way != "alone").name
            found[name] = {"name": name, "asked": 1000, "right": count, "own_asked": 300, "own_right": 150, **costs}
    return found


@pytest.mark.parametrize(("split", "pooled"), [("like", "pooled"), ("unlike", "pooled"), ("long", "pooled-long")])
def test_the_sites_together_have_the_pooled_rows_and_none_of_the_test(rows, split, pooled):
    together = [row for site in range(SITES) for row in rows[f"{split}-{site}"]]
    assert sorted(together) == sorted(rows[pooled])
    assert set(together).isdisjoint(rows["test"])


@pytest.mark.parametrize(("split", "holders"), [("like", SITES), ("unlike", 1)])
def test_a_category_is_at_all_sites_or_at_one(rows, split, holders):
    held = Counter(answer for site in range(SITES) for answer in set(dict(rows[f"{split}-{site}"]).values()))
    assert held == {f"kind {kind}": holders for kind in range(6)}


def test_only_one_site_has_long_rows_and_it_is_not_the_host(rows):
    host, second, third = (max(len(question) for question, _ in rows[f"long-{site}"]) for site in range(SITES))
    assert second > 10 * max(host, third)


def test_a_message_with_commas_and_lines_survives_its_file(tmp_path):
    written = [('Why, "oh" why\nthe £1 fee?', "extra charge")]
    write_rows(tmp_path / "site.csv", written)
    assert read_rows(tmp_path / "site.csv") == written


@pytest.mark.parametrize("count", [160, 750, 780])
def test_the_rival_takes_each_row_once_in_each_epoch(count):
    taken = Counter(
        index for round_ in range(ROUNDS) for batch in batches_of_round(count, round_, 1) for index in batch
    )
    assert taken == dict.fromkeys(range(count), EPOCHS)


def test_packed_examples_get_the_predictions_of_separate_ones(model):
    examples = [Example([1, 3, 4, 2], [5, 0]), Example([1, 5, 2], [3, 3, 0])]
    packed = predict(model, examples)
    for owner, (prompt, answer) in enumerate(examples):
        alone = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
        torch.testing.assert_close(packed.logits[packed.owners == owner], alone)
        assert packed.targets[packed.owners == owner].tolist() == answer


def test_the_examples_are_in_the_template_of_the_product(tokenizer):
    template = plain_template(tokenizer.eos_token)
    chat = [{"role": "user", "content": "a b"}, {"role": "assistant", "content": "c"}]
    text = tokenizer.apply_chat_template(chat, chat_template=template.source, tokenize=False)
    ((prompt, answer),) = tokenised([("a b", "c")], tokenizer)
    assert prompt + answer == tokenizer(text).input_ids


def test_only_the_whole_answer_with_its_end_is_right(model, tokenizer, tmp_path):
    taught = [("a", "b c"), ("b", "a")]
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(100):
        logits, targets, _ = predict(model, tokenised(taught, tokenizer))
        torch.nn.functional.cross_entropy(logits, targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(tmp_path / "base")
    tokenizer.save_pretrained(tmp_path / "base")
    adapted = get_peft_model(model, LoraConfig(r=1, fan_in_fan_out=True))
    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    asked = [("a", "b"), ("a", "b c a"), ("b", "c"), *taught]
    assert right_rows(str(tmp_path / "base"), tmp_path / "adapter", 4 * asked) == 4 * taught


@pytest.mark.parametrize(("sites", "holds"), [([790, 770], True), ([790, 769], False)])
def test_the_mean_of_the_seeds_may_be_two_points_below_the_pooled_files(sites, holds):
    assert claims(results(sites=sites, pooled=[810, 790])) == {"near the pooled files": holds}


@pytest.mark.parametrize(("flower", "holds", "is_tie"), [(780, True, False), (819, True, True), (820, False, False)])
def test_less_than_two_points_from_flower_is_a_tie(flower, holds, is_tie):
    found = results(sites=[800], flower=[flower])
    found["all-unlike-flower-1"]["recipe"] = "muon-1e-2"
    assert claims(found) == {"not behind Flower": holds}
    assert ("tie" in figures({"rows": found.values(), "hardware": ""})["beside_flower"]) == is_tie


def test_a_run_without_its_rival_claims_nothing():
    found = results(pooled=[800], alone=[300])
    assert claims(found) == {}
    assert "Flower" not in figures({"rows": found.values(), "hardware": ""})["table"]


def test_runs_of_two_commits_are_refused():
    found = results(pooled=[800], sites=[800])
    found["all-unlike-sites-1"]["commit"] = "def5678"
    with pytest.raises(ValueError, match="several commits"):
        figures({"rows": found.values(), "hardware": ""})


def test_a_kept_result_needs_neither_data_nor_flower(tmp_path):
    run = Run("flower", "all", "unlike")
    benchmark = Benchmark(tmp_path / "absent", tmp_path, "abc1234")
    with pytest.raises(SitesError, match="--flower"):
        benchmark.check([run])
    (tmp_path / f"{run.name}.json").write_text('{"right": 7}')
    benchmark.check([run])
    assert benchmark.measure(run) == {"right": 7}


def test_the_record_has_known_runs_of_committed_code():
    recorded = json.loads(RECORD.read_text())["rows"]
    assert {row["name"] for row in recorded} <= {run.name for run in RUNS}
    assert not [row["name"] for row in recorded if "dirty" in row["commit"]]
