"""A downloaded data set is read as its name on the hub is, and as its card says."""

import re
import shlex

import pytest

from fedgpt2.data.sources import notices, open_source
from fedgpt2.errors import UnreadableTextError
from tests.data.formats.test_split_column import mail, trained
from tests.data.hub import LoopbackHub
from tests.data.writers import config_of, lines, opened, save

ROWS = mail([None] * 80)


def part(number):
    return lines(ROWS[20 * number : 20 * number + 20]).encode()


def items(*numbers):
    return {item for number in numbers for item in range(20 * number, 20 * number + 20)}


def card(*configs):
    """Each config: its name, and the patterns of its splits."""
    text = "---\nlicense: mit\nconfigs:\n"
    for name, splits in configs:
        text += f"- config_name: {name}\n  data_files:\n"
        text += "".join(f"  - split: {split}\n    path: '{path}'\n" for split, path in splits.items())
    return f"{text}---\n# Mail\n".encode()


@pytest.fixture(params=["folder", "hub"])
def published(request, tmp_path, serve):
    def publish(files):
        if request.param == "hub":
            serve(LoopbackHub("a/b", "c" * 40, files))
            return "hf://datasets/a/b"
        for path, content in files.items():
            save(tmp_path / "set" / path, content)
        return str(tmp_path / "set")

    return publish


def advice(source, cache):
    """The settings that choose one subset, and those that join all."""
    with pytest.raises(UnreadableTextError, match=r"2 subsets.*\(en, de\)|2 subsets.*\(de, en\)") as refusal:
        open_source(config_of(source, cache))
    flags = map(shlex.split, re.split(r"such as |, or join them all with ", str(refusal.value))[1:])
    return [
        dict(zip((each.removeprefix("--data.") for each in words[::2]), words[1::2], strict=True)) for words in flags
    ]


@pytest.mark.parametrize(
    "pattern", ["{name}/{split}-0.jsonl", "{split}/{name}.jsonl", "{name}_{split}.jsonl", "data/{name}-{number}.jsonl"]
)
def test_subsets_are_refused_and_the_advice_reads_one_with_its_splits(tmp_path, published, pattern):
    paths = {
        name: {split: pattern.format(name=name, split=split, number=i) for i, split in enumerate(("train", "test"))}
        for name in ("en", "de")
    }
    files = {path: part(i) for i, path in enumerate(path for splits in paths.values() for path in splits.values())}
    one, _ = advice(published(files | {"README.md": card(*paths.items())}), tmp_path)
    assert trained(open_source(config_of(one.pop("source"), tmp_path, **one))) == items(0)


def test_subsets_without_a_card_are_refused_and_can_be_joined(tmp_path, published):
    paths = ["de/train.jsonl", "de/test.jsonl", "en/train.jsonl", "en/test.jsonl"]
    source = published({path: part(i) for i, path in enumerate(paths)} | {"README.md": b"Mail"})
    one, both = (opened(each["source"], tmp_path, seq_len=64) for each in advice(source, tmp_path))
    assert trained(one.source.unpacked) == items(0)
    assert trained(both.source.unpacked) == items(0, 2)
    assert trained(open_source(config_of(source, tmp_path), both.manifest)) == items(0, 2)


def test_the_card_names_the_files_and_their_splits(tmp_path, published):
    files = {"data/a.jsonl": part(0), "data/b.jsonl": part(1), "raw.jsonl": part(2), "load.py": b"import datasets"}
    readme = card(("default", {"train": "data/a*", "validation": "data/b*"}), ("raw", {"train": "raw.jsonl"}))
    source = open_source(config_of(published(files | {"README.md": readme}), tmp_path))
    assert trained(source) == items(0)
    assert re.search(r"raw\.jsonl \(.* bytes, not in the card's subset default", "\n".join(notices(source)))


def test_a_changed_card_is_noticed(tmp_path):
    for name, number in (("a", 0), ("b", 1)):
        save(tmp_path / "set" / f"{name}.jsonl", part(number))
    for train, test, number in (("a*", "b*", 0), ("b*", "a*", 1)):
        save(tmp_path / "set" / "README.md", card(("mail", {"train": train, "test": test})))
        assert trained(open_source(config_of(tmp_path / "set", tmp_path))) == items(number)


@pytest.mark.parametrize("configs", ["configs: [", "configs:\n- data_files: 3", "configs: 7"])
def test_a_damaged_card_is_refused(tmp_path, published, configs):
    source = published({"a.jsonl": part(0), "README.md": f"---\n{configs}\n---\n".encode()})
    with pytest.raises(UnreadableTextError, match=r"the configs in its README\.md cannot be read"):
        open_source(config_of(source, tmp_path))
    assert trained(open_source(config_of(f"{source}/*.jsonl", tmp_path, held_out="off"))) == items(0)


def test_titles_make_no_subsets_of_ones_own_folders(tmp_path):
    save(tmp_path / "set" / "trips" / "night-train.jsonl", part(0))
    save(tmp_path / "set" / "dogs" / "training tips.jsonl", part(1))
    assert trained(open_source(config_of(tmp_path / "set", tmp_path, held_out="off"))) == items(0, 1)
