"""Nothing that a host chooses lets the time of a site's answers tell a word."""

import json
from contextlib import closing

import pytest
import torch

from fedgpt2.miner.site import protected
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.placeholders import BlindTemplate
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.model.tokenizer.safe_kinds import unknown_part
from fedgpt2.protocol.sites import SiteRequest, Terms
from fedgpt2.training.privacy import clipping, clock
from fedgpt2.types import AddedToken
from tests.training.privacy.home import go_on
from tests.training.privacy.site import Served, adapted, random_rows
from tests.training.privacy.test_rows import PAIRS, SCHEDULE, examples, write
from tests.training.privacy.timing import Host

TERMS = Terms(epsilon=8.0, epochs=1.0)


def tokenizer_with(added=(), rstrip=False, **parts):
    """Return a tokeniser of bytes with these `added` tokens, and further `parts` of its file."""
    file = json.loads(train_bpe([], 257)) | parts
    options = dict.fromkeys(("single_word", "lstrip", "normalized", "special"), False) | {"rstrip": rstrip}
    file["added_tokens"] += [{"id": 257 + place, "content": text, **options} for place, text in enumerate(added)]
    return CustomTokenizer(json.dumps(file).encode(), END_OF_TEXT)


def template_that_looks_for(name):
    plain = plain_template()
    return ChatTemplate(f"{{% if '{name}' in messages[0].content %}}found{{% endif %}}{plain.source}", plain.tokens)


@pytest.fixture
def passes(monkeypatch):
    """The tokens of each pass so far, with their padding."""
    tokens = []
    padded = clipping.padded

    def counting(*arguments):
        batch = padded(*arguments)
        tokens.append(batch.tokens.size)
        return batch

    monkeypatch.setattr(clipping, "padded", counting)
    return tokens


@pytest.mark.slow
@pytest.mark.usefixtures("seed_keys")
def test_weights_that_slow_a_name_tell_it_only_without_the_deadlines(bases, tmp_path, fake_time, monkeypatch):
    host = Host(tmp_path, adapted(bases["gpt2"], 0.05), fake_time)
    assert host.found(25) <= 2
    monkeypatch.setattr(clock, "wait", lambda *_: None)
    assert host.found(5) == 5


@pytest.mark.slow(ci=False)
@pytest.mark.usefixtures("seed_keys")
def test_the_same_holds_by_the_real_clock(bases, tmp_path, monkeypatch):
    """This needs an idle machine: on a busy one, the noise of the times hides the name without deadlines too."""
    host = Host(tmp_path, adapted(bases["gpt2"], 0.05))
    with_deadlines = host.found(10)
    monkeypatch.setattr(clock, "wait", lambda *_: None)
    without = host.found(10)
    print(f"of 10 names, the host finds {with_deadlines} with the deadlines, and {without} without")  # noqa: T201
    assert with_deadlines <= 2 < without


def test_no_template_changes_the_work_on_a_name():
    found, other = examples(["Is Zoe ill?", "Is Max ill?"], template_that_looks_for("Zoe"), tokenizer_with())
    assert len(found) == len(other)


def test_an_added_token_may_take_the_white_space_beside_it_unless_it_is_white_space():
    assert not unknown_part(tokenizer_with(["<|end|>"], rstrip=True))
    assert not unknown_part(tokenizer_with(["\t"]))
    assert unknown_part(tokenizer_with(["\t"], rstrip=True))
    assert unknown_part(GPT2Tokenizer([AddedToken(50257, "\t", lstrip=True)]))


def test_the_limit_on_a_template_s_copies_is_the_same_for_words_of_equal_length():
    plain = plain_template()
    copies = "{% if messages[-1].role == 'assistant' %}{{ (messages[-1].content | tojson(true)) * 40 }}{% endif %}"
    chats = [Chat([Message("user", "Who?"), Message("assistant", word * 1000)]) for word in ("ab", "é")]
    with closing(BlindTemplate(ChatTemplate(plain.source + copies, plain.tokens))) as blind:
        results = [blind.transcribe(chat) for chat in chats]
    assert type(results[0]) is type(results[1])


@pytest.mark.usefixtures("_quick_sites")
def test_no_request_makes_a_site_compute_its_rows_before_they_have_paid(bases, tmp_path, passes):
    model = adapted(bases["gpt2"], 0.05)
    with Served(write(tmp_path / "a.csv", PAIRS[:40]), tmp_path, model.shape, tokenizer_with()) as site:
        site.ask(SiteRequest("size", terms=TERMS), model.weights)
        before = sum(passes)
        for ask in ("losses", "size", "lengths", "gradient"):
            site.ask(SiteRequest(ask, terms=TERMS), model.weights)
        assert sum(passes) == before

        for step in (1, 2):
            site.ask(SiteRequest("gradient", terms=TERMS, schedule=SCHEDULE), model.weights, step)
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        after = sum(passes)
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        assert sum(passes) == after > before
    assert sum("when you joined" in line for line in site.lines) == 1


@pytest.mark.usefixtures("_quick_sites")
def test_the_first_order_fixes_the_terms_with_template_and_tokeniser(bases, tmp_path):
    model = adapted(bases["gpt2"])
    with Served(write(tmp_path / "a.csv", PAIRS[:5]), tmp_path, model.shape, tokenizer_with()) as site:
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        reason, _ = site.ask(SiteRequest("size", terms=Terms(epsilon=8.0, epochs=1.0, system="Hi")), model.weights)
        assert reason == "wrong_manifest"
        site.read_with(tokenizer_with(["odd"]), template_that_looks_for("odd"))
        reason, _ = site.ask(SiteRequest("size", terms=TERMS), model.weights)
        assert reason == "wrong_manifest"


@pytest.mark.usefixtures("_quick_sites")
def test_held_out_rows_are_measured_without_subnormal_numbers(bases, tmp_path, monkeypatch):
    model = adapted(bases["gpt2"])
    left = []
    monkeypatch.setattr(protected, "held_out_loss", lambda *_: left.append(torch.tensor(1e-30) * 1e-10) or 1.0)
    file, held_out = write(tmp_path / "a.csv", PAIRS[:3]), write(tmp_path / "b.csv", PAIRS[3:5])
    with Served(file, tmp_path, model.shape, tokenizer_with(), held_out=held_out) as site:
        site.ask(SiteRequest("gradient", terms=TERMS, schedule=SCHEDULE), model.weights)
    assert left == [0]


def test_rows_are_computed_without_subnormal_numbers_in_every_thread(bases):
    model = adapted(bases["gpt2"])
    least = torch.full((1 << 18,), 1e-30)
    left = []
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        with model.get_submodule("wte").register_forward_pre_hook(lambda *_: left.append((least * 1e-10).max())):
            clipper = clipping.Clipper(model, "fp32", 16)
            clipper.sum(model, [random_rows(1, lengths=(9, 10))], go_on)
        assert (least * 1e-10).min() > 0  # other work is as before
    finally:
        torch.set_num_threads(threads)
    assert len(left) > 1
    assert not any(map(float, left))


def split(pattern):
    step = {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}
    bytewise = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": False}
    return {"pre_tokenizer": {"type": "Sequence", "pretokenizers": [step, bytewise]}}


def twice():
    pieces = [{"Sequence": {"id": "A", "type_id": 0}}] * 2
    return {"post_processor": {"type": "TemplateProcessing", "single": pieces, "pair": pieces, "special_tokens": {}}}


_SPACES = {"type": "Replace", "pattern": {"String": " "}, "content": "\u2581"}
_CASES = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
_OTHER_CASES = "|" + _CASES.replace("]*[", "]+[").replace("]+(", "]*(")
_ENDS = r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
KNOWN = {
    "GPT-2": {},
    "Qwen": split(r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+" + _ENDS) | {"normalizer": {"type": "NFC"}},
    "Phi-4": split(_CASES + _OTHER_CASES + _ENDS.replace("]+[\\r\\n]*", "]+[\\r\\n/]*")),
    "Llama 2": {
        "normalizer": {"type": "Sequence", "normalizers": [{"type": "Prepend", "prepend": "\u2581"}, _SPACES]},
        "pre_tokenizer": None,
    },
}
UNKNOWN = {
    "backtracking": split(r"Zoe(\w*\s*)*$|\s+"),
    "quadratic": split(r"\s*[\r\n]+|\p{N}"),
    "long token": {"added": ["x" * 999]},
    "replacing": {"normalizer": {"type": "Replace", "pattern": {"String": "Zoe"}, "content": "x" * 99}},
    "doubling bytes": {"normalizer": {"type": "ByteLevel"}, "pre_tokenizer": split(r"\s+")["pre_tokenizer"]},
    "repeating": twice(),
    "failing": {"model": {"type": "BPE", "vocab": {"<|endoftext|>": 0}, "merges": [], "unk_token": "gone"}},
    "another model": {"model": {"type": "Unigram", "unk_id": 0, "vocab": [["<|endoftext|>", 0.0]]}},
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*KNOWN, *UNKNOWN])
def test_only_tokenisers_of_known_time_are_taken(kind):
    assert bool(unknown_part(tokenizer_with(**(KNOWN | UNKNOWN)[kind]))) == (kind in UNKNOWN)
    assert not unknown_part(GPT2Tokenizer())
