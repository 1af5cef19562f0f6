"""`fedgpt2 evaluate --tasks` with the real lm-evaluation-harness, against the harness's own model of transformers."""

import gzip
import json
import os
import random
import subprocess
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_large_batches import noting_passes, on
from tests.model.families.chat_model import save_chat_model

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT

lm_eval = pytest.importorskip("lm_eval")
pytestmark = pytest.mark.filterwarnings("ignore:::(?!fedgpt2)")

WORDS = ["the", "people", "of", "United", "States", "Congress", "and", "naïve", "war", "peace", "猫", "to", "a"]


def text(draw, least, most):
    return " ".join(draw.choices(WORDS, k=draw.randint(least, most)))


def passages():
    draw = random.Random(0)  # noqa: S311
    return [{"text": text(draw, 5, 90)} for _ in range(20)]  # some are longer than the model's context


def stories():
    draw = random.Random(1)  # noqa: S311
    beginning = {"activity_label": "Voting", "ctx_a": "They met.", "ctx_b": "then"}
    return [{**beginning, "endings": [text(draw, 1, 9) for _ in range(4)], "label": i % 4} for i in range(12)]


def lines(rows):
    return "".join(f"{json.dumps(row, ensure_ascii=False)}\n" for row in rows)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with a run, its export and two files of examples."""
    home = tmp_path_factory.mktemp("scores")
    flags = "--miners 1 --rounds 2 --model.preset tiny --data.source sample --run.eval_windows 2"
    assert main(["simulate", *flags.split(), "--run.dir", str(home / "run")]) == 0
    fedgpt2.export(home / "run", home / "export")
    (home / "lambada.jsonl").write_text(lines(passages()), encoding="utf-8")
    (home / "hellaswag.jsonl").write_text(lines(stories()), encoding="utf-8")
    return home


@pytest.mark.parametrize("adds_bos", [False, True])
def test_every_kind_of_request_is_answered_as_by_the_model_of_the_harness(home, tmp_path, adds_bos):
    from lm_eval.api.instance import Instance
    from lm_eval.models.huggingface import HFLM

    from fedgpt2.model.scores.harness_model import HarnessModel

    folder = save_chat_model(tmp_path) if adds_bos else home / "export"
    model = open_any(folder)
    theirs = HFLM(str(folder), device="cpu")
    ours = HarnessModel(model.network, model.tokenizer.for_prompts(), lambda _: None, model.first_token)
    texts = [row["text"] for row in passages()]

    def both(kind, arguments):
        return (getattr(each, kind)([Instance(kind, {}, args, 0) for args in arguments]) for each in (ours, theirs))

    pairs = [(each, " peace to") for each in (*texts, "", "war ", "<go>war", "a<|endoftext|>b")]
    found, expected = both("loglikelihood", pairs)
    assert [value for value, _ in found] == pytest.approx([value for value, _ in expected], abs=1e-3)
    assert [greedy for _, greedy in found] == [greedy for _, greedy in expected]
    found, expected = both("loglikelihood_rolling", [(each,) for each in texts])
    assert found == pytest.approx(expected, rel=1e-5)
    found, expected = both("generate_until", [(each, {"until": ["\n"], "max_gen_toks": 6}) for each in texts[:6]])
    assert found == expected
    assert any(found)


def answers(home, options, prompts=("the people of",)):
    from lm_eval.api.instance import Instance

    from fedgpt2.model.scores.harness_model import HarnessModel

    model = open_any(home / "export")
    ours = HarnessModel(model.network, model.tokenizer.for_prompts(), lambda _: None)
    return ours.generate_until([Instance("generate_until", {}, (prompt, options), 0) for prompt in prompts])


@pytest.mark.parametrize("options", [{"max_new_tokens": 3}, {"max_tokens": 3}, {"max_length": 6, "max_gen_toks": 9}])
def test_a_task_limits_its_answers_by_any_name(home, options):
    assert answers(home, options) == answers(home, {"max_gen_toks": 3}) != answers(home, {"max_gen_toks": 4})


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"temperature": 1.0}, True),
        ({"temperature": 1.0, "do_sample": True, "top_p": 0.9, "num_beams": 1}, True),
        ({"temperature": 1.0, "do_sample": False}, False),
        ({"temperature": 1e-9}, False),
        ({"temperature": 1.0, "top_k": 1}, False),
        ({"temperature": 1.0, "top_p": 1e-6}, False),
    ],
)
def test_a_task_samples_as_it_asks_and_repeatably(home, options, samples):
    found, again = (answers(home, {"max_new_tokens": 5, **options}, ["the people of"] * 4) for _ in range(2))
    assert found == again
    assert (set(found) != set(answers(home, {"max_new_tokens": 5}))) == samples


def test_an_option_of_a_task_is_not_ignored(home):
    with pytest.raises(UsageError, match="num_beams 4"):
        answers(home, {"num_beams": 4})


def test_the_scores_are_those_of_the_harness_alone(home, capsys):
    files = {"lambada_openai": home / "lambada.jsonl", "hellaswag": home / "hellaswag.jsonl"}
    tasks = ",".join(f"{name}={file}" for name, file in files.items())
    assert main(["evaluate", "--model", str(home / "export"), "--tasks", tasks, "--json"]) == 0
    printed = capsys.readouterr()
    ours = {(score["task"], score["metric"]): score["value"] for score in json.loads(printed.out)["scores"]}

    import datasets

    def local(name, rows):
        splits = dict.fromkeys(("train", "validation", "test"), datasets.Dataset.from_list(rows))
        return {"task": name, "custom_dataset": lambda **_: splits}

    group = {"group": "both", "task": [local("lambada_openai", passages()), local("hellaswag", stories())]}
    arguments = {"model_args": {"pretrained": str(home / "export")}, "device": "cpu", "bootstrap_iters": 0}
    theirs = lm_eval.simple_evaluate("hf", tasks=[group], **arguments)["results"]
    assert len(ours) == 4
    assert ours == pytest.approx({(task, metric): theirs[task][f"{metric},none"] for task, metric in ours}, rel=1e-4)


def test_the_card_gets_the_scores_of_its_own_weights(home, tmp_path):
    run = tmp_path / "run"
    fedgpt2.backup(home / "run", run)
    (score, _) = fedgpt2.evaluate(run, tasks=[f"lambada_openai={home / 'lambada.jsonl'}"], limit=5)
    card = fedgpt2.export(run, tmp_path / "export").path / "README.md"
    row = f"| lambada_openai | {score.metric} | {score.shown()} | first 5 of 20 examples in lambada.jsonl |"
    card.write_text(card.read_text(encoding="utf-8") + "My own words.\n", encoding="utf-8")
    for _ in range(2):
        fedgpt2.evaluate(card.parent, tasks=f"hellaswag={home / 'hellaswag.jsonl'}", limit=100)
    written = card.read_text(encoding="utf-8")
    assert [written.count(part) for part in (row, "| hellaswag | acc_norm |", "My own words.")] == [1, 1, 1]
    assert "all 12 examples" in written
    assert main(["simulate", "--miners", "1", "--rounds", "3", "--run.dir", str(run)]) == 0
    fedgpt2.export(run, card.parent, overwrite=True)
    assert "## Scores" not in card.read_text(encoding="utf-8")


def test_every_form_of_a_file_gives_the_same_examples(tmp_path):
    from fedgpt2.model.scores.harness_run import read_examples

    rows, file = stories(), tmp_path / "examples"
    windows = lines(rows).replace("\n", "\r\n\r\n")
    forms = [json.dumps(rows, indent=2).encode(), gzip.compress(lines(rows).encode())]
    for form in (*forms, windows.encode("utf-8-sig"), windows.encode("utf-16")):
        file.write_bytes(form)
        assert read_examples(file).to_list() == rows
    pq.write_table(pa.Table.from_pylist(rows), file)
    assert read_examples(file).to_list() == rows


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("", "it is empty"),
        ('{"text": "a b"}\n{"text": "a', "line 2"),
        ("[1, 2]", "no list of objects"),
        ('{"content": "a b"}', "does not fit the task"),
        ('{"text": "a b"}\n{"content": "a b"}', "does not fit the task"),
    ],
)
def test_a_wrong_file_is_refused(home, tmp_path, content, why):
    (tmp_path / "wrong.jsonl").write_text(content)
    with pytest.raises(CorpusError, match=why):
        fedgpt2.evaluate(home / "export", tasks=f"lambada_openai={tmp_path / 'wrong.jsonl'}")


def test_a_misspelt_task(home):
    with pytest.raises(UsageError, match="did you mean hellaswag"):
        fedgpt2.evaluate(home / "export", tasks="helaswag")


def offline(home, tasks, *flags):
    command = [sys.executable, "-m", "fedgpt2", "evaluate", "--model", "run", "--tasks", tasks, *flags]
    environment = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(home / "hub")}
    return subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False)


def test_without_the_hub_one_line_says_how_to_use_a_file(home):
    refused = offline(home, "hellaswag")
    assert (refused.returncode, refused.stderr.count("\n")) == (1, 1)
    followed = offline(home, refused.stderr.split()[-1].replace("FILE", "hellaswag.jsonl"))
    assert (followed.returncode, followed.stderr, len(followed.stdout.splitlines())) == (0, "", 2)


WHOLE_TEXTS = {
    "task": "whole",
    "test_split": "test",
    "output_type": "loglikelihood_rolling",
    "doc_to_text": "",
    "doc_to_target": "text",
    "metric_list": [{"metric": "bits_per_byte"}],
}


def test_a_task_in_a_yaml_file(home):
    source = {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": "lambada.jsonl"}}}
    (home / "mine.yaml").write_text(json.dumps(WHOLE_TEXTS | source))
    ran = offline(home, "mine.yaml", "--limit", "7", "--json")
    assert ran.returncode == 0, ran.stderr
    (score,) = json.loads(ran.stdout)["scores"]
    assert (score["task"], score["metric"], score["examples"], score["available"]) == ("whole", "bits_per_byte", 7, 20)


def test_a_group_counts_the_examples_of_its_tasks(home):
    from lm_eval.api.group import Group
    from lm_eval.api.task import ConfigurableTask
    from lm_eval.config.group import GroupConfig
    from lm_eval.tasks import TaskManager

    from fedgpt2.model.scores.harness_model import HarnessModel
    from fedgpt2.model.scores.harness_run import read_examples, run_task
    from fedgpt2.model.scores.task import Task

    source = {"custom_dataset": lambda **_: {"test": read_examples(home / "lambada.jsonl")}, "num_fewshot": 0}
    group = Group.from_config(GroupConfig(group="both", aggregate_metric_list=[{"metric": "bits_per_byte"}]))
    for name in "ab":
        group.add(ConfigurableTask(config=WHOLE_TEXTS | source | {"task": name}))
    loaded, model = TaskManager(include_defaults=False).load([group]), open_any(home / "export")
    tokenizer = model.tokenizer.for_prompts()
    adapter = HarnessModel(model.network, tokenizer, lambda _: None, model.first_token, model.end_tokens)
    scores = run_task(Task("both"), loaded, adapter, 3)
    assert [(score.examples, score.available) for score in scores] == [(3, 20), (3, 20), (6, 40)]
    assert scores[2].value == pytest.approx(scores[0].value)


def test_chat_asks_as_the_harness_does_and_the_card_says_so(home, tmp_path):
    import datasets
    from tests.model.chat.templates import CHATML

    folder = fedgpt2.export(home / "run", tmp_path / "export").path
    (folder / "chat_template.jinja").write_text(CHATML.replace("<|im_start|>", ""))  # or it would not fit
    (folder / "system_message.txt").write_text("Hi.")
    rows = [{"text": text(random.Random(seed), 3, 8)} for seed in range(6)]  # noqa: S311
    (tmp_path / "short.jsonl").write_text(lines(rows), encoding="utf-8")
    task = f"lambada_openai={tmp_path / 'short.jsonl'}"

    plain = fedgpt2.evaluate(folder, tasks=task, chat=False)
    ours = fedgpt2.evaluate(folder, tasks=task)
    local = {"task": "lambada_openai", "custom_dataset": lambda **_: {"test": datasets.Dataset.from_list(rows)}}
    theirs = lm_eval.simple_evaluate(
        "hf",
        tasks=[{"group": "local", "task": [local]}],
        model_args={"pretrained": str(folder)},
        device="cpu",
        bootstrap_iters=0,
        apply_chat_template=True,
        system_instruction="Hi.",
    )["results"]["lambada_openai"]
    assert [score.value for score in ours] == pytest.approx([theirs[f"{s.metric},none"] for s in ours], rel=1e-4)
    assert ours[0].value != pytest.approx(plain[0].value, rel=1e-3)
    card = (folder / "README.md").read_text(encoding="utf-8")
    assert card.count("| lambada_openai |") == 2 * card.count("with the chat template |") == 4


@isolated
def test_a_card_answers_the_greedy_requests_of_a_task_together_and_as_a_cpu_does():
    from lm_eval.api.instance import Instance

    from fedgpt2.model.scores.harness_model import HarnessModel

    second_device.install()
    rows = noting_passes()
    tokenizer = CustomTokenizer(train_bpe([], 257), END_OF_TEXT)
    greedy = {"until": ["e"], "max_gen_toks": 5}
    options = [greedy] * 6 + [greedy | {"max_gen_toks": 2}, *[greedy | {"do_sample": True, "temperature": 1.0}] * 2]
    asked = enumerate(zip(passages(), options, strict=False))
    requests = [Instance("generate_until", {}, (row["text"][:30], each), number) for number, (row, each) in asked]

    wanted = HarnessModel(on("cpu"), tokenizer, lambda _: None).generate_until(requests)
    assert max(rows) == 1
    shares = []
    assert HarnessModel(on("cuda"), tokenizer, shares.append).generate_until(requests) == wanted
    assert max(rows) == 6
    assert (shares, shares[-1]) == (sorted(shares), 1)
