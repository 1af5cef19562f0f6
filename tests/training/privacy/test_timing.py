"""Nothing that a host chooses lets the time of a site's answers tell a word."""

import random

import numpy as np
import pytest
import torch

from fedgpt2.data.sites.terms import Bulk, Prepared, conform
from fedgpt2.miner.site import privacy_account, protected
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.placeholders import transcribe_blind
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.safe_kinds import unknown_part
from fedgpt2.protocol.sites import SiteRequest, Terms
from fedgpt2.training.privacy import clipping
from fedgpt2.training.privacy.decoys import decoys
from fedgpt2.types import AddedToken
from tests.training.privacy import timing
from tests.training.privacy.site import Served, adapted, random_rows
from tests.training.privacy.test_rows import PAIRS, SCHEDULE, write
from tests.training.privacy.timing import NAMES, WAYS, Host, small_model, tokenizer_with

TERMS = Terms(epsilon=8.0, epochs=1.0)


@pytest.fixture(autouse=True)
def _own_account(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return small_model(tmp_path_factory.mktemp("timing") / "base", "1x1x16")


@pytest.fixture
def work(monkeypatch):
    """A clock without any noise: the tokens of all passes so far, with their padding."""
    tokens = []
    padded = clipping.padded

    def counting(*arguments):
        batch = padded(*arguments)
        tokens.append(batch.tokens.size)
        return batch

    monkeypatch.setattr(clipping, "padded", counting)
    monkeypatch.setattr(privacy_account.secrets, "token_bytes", random.Random(0).randbytes)  # noqa: S311
    return lambda: sum(tokens)


@pytest.fixture
def _no_decoys(monkeypatch):
    monkeypatch.setattr(protected, "decoys", lambda *_given, **_limits: [])


@pytest.mark.slow
@pytest.mark.usefixtures("_no_decoys")
@pytest.mark.parametrize("way", [title for title in WAYS if "swallow" not in title and "beyond" not in title])
def test_no_template_and_no_list_changes_the_work_on_a_name(model, work, way):
    host = Host(WAYS[way], model, work)
    assert host.times(NAMES[0]).tolist() == host.times(NAMES[-1]).tolist()


@pytest.mark.slow
@pytest.mark.usefixtures("_no_decoys")
def test_a_row_with_a_token_that_the_model_lacks_is_computed_all_the_same(model, work):
    host = Host(WAYS["tokens beyond the vocabulary"], model, work)
    assert host.times(NAMES[0]).tolist() == host.times(NAMES[1]).tolist()


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("way", [title for title in WAYS if "swallow" in title])
def test_a_vocabulary_tells_the_name_only_without_the_decoys(model, work, monkeypatch, way):
    assert Host(WAYS[way], model, work).found(100) <= 6
    monkeypatch.setattr(protected, "decoys", lambda *_given, **_limits: [])
    assert Host(WAYS[way], model, work).found(100) > 10


def test_decoys_leave_the_cheapest_and_the_dearest_row_alike_in_three_of_four_cases():
    row = Bulk(whole=220, learnt=5)
    drawn = [decoys([[row]], key.to_bytes(32), "step", seq_len=256, vocab_size=9) for key in range(400)]
    tokens = np.array([sum(len(each) - 1 for each in rows) for rows in drawn])
    assert np.mean(tokens + row.whole > tokens.max()) < 0.27
    assert np.histogram(tokens, 4)[0].min() > 75
    again = decoys([[row]], bytes(32), "step", seq_len=256, vocab_size=9)
    assert [len(each) for each in again] == [len(each) for each in drawn[0]]


def test_one_long_row_among_short_ones_gets_long_decoys():
    units = [[Bulk(whole=60, learnt=5)]] * 300 + [[Bulk(whole=1000, learnt=5)]]
    drawn = [decoys(units, key.to_bytes(32), "step", seq_len=1024, vocab_size=9) for key in range(50)]
    assert np.mean([max(map(len, rows)) > 500 for rows in drawn]) > 0.4


def test_text_beyond_the_cut_does_not_lower_the_targets_of_the_decoys():
    row = Bulk(whole=12_000, learnt=250)
    drawn = [decoys([[row]], key.to_bytes(32), "step", seq_len=256, vocab_size=9) for key in range(20)]
    assert max(sum(each.learnt.sum() for each in rows) for rows in drawn) > 2 * row.learnt


def test_the_decoys_cover_the_targets_of_one_long_answer_among_short_ones():
    units = [[Bulk(whole=200, learnt=5)]] * 99 + [[Bulk(whole=1000, learnt=900)]]
    drawn = [decoys(units, key.to_bytes(32), "step", seq_len=1024, vocab_size=9) for key in range(100)]
    assert np.mean([sum(each.learnt.sum() for each in rows) > 900 for rows in drawn]) > 0.4


def test_an_added_token_may_take_the_white_space_beside_it_unless_it_is_white_space():
    assert not unknown_part(tokenizer_with(["<|end|>"], rstrip=True))
    assert not unknown_part(tokenizer_with(["\t"]))
    assert unknown_part(tokenizer_with(["\t"], rstrip=True))
    assert unknown_part(GPT2Tokenizer([AddedToken(50257, "\t", lstrip=True)]))


@pytest.mark.parametrize(
    ("listed", "learnt"),
    [("Stress", "Stress"), ("\u017ftress", "stress"), ("streß", "stress"), ("flu", "stress")],
)
def test_the_list_of_answers_cannot_change_the_length_or_the_form_of_a_row(listed, learnt):
    chat = Chat([Message("user", "How is Zoe?"), Message("assistant", " stress")])
    conformed, _ = conform(chat, Terms(answers=(listed,)))
    assert conformed.messages[-1].content == learnt


def test_the_limit_on_a_template_s_copies_is_the_same_for_words_of_equal_length():
    plain = plain_template()
    copies = "{% if messages[-1].role == 'assistant' %}{{ (messages[-1].content | tojson(true)) * 40 }}{% endif %}"
    chats = [Chat([Message("user", "Who?"), Message("assistant", word * 1000)]) for word in ("ab", "é")]
    results = list(transcribe_blind(ChatTemplate(plain.source + copies, plain.tokens), chats))
    assert type(results[0]) is type(results[1])


def test_a_row_never_has_many_more_tokens_than_the_bytes_that_the_decoys_cover():
    (example,) = random_rows(1, lengths=(60, 61))
    assert len(Prepared("text", example, Bulk(20, 20)).fitted(64, 256).example) < 30


def test_no_request_makes_a_site_compute_its_rows_before_they_have_paid(bases, tmp_path, work):
    model = adapted(bases["gpt2"], 0.05)
    with Served(write(tmp_path / "a.csv", PAIRS[:40]), tmp_path, model.shape, tokenizer_with()) as site:
        site.ask(SiteRequest("size", terms=TERMS), model.weights)
        before = work()
        for ask in ("losses", "size", "lengths", "gradient"):
            site.ask(SiteRequest(ask, terms=TERMS), model.weights)
        assert work() == before

        for step in (1, 2):
            site.ask(SiteRequest("gradient", terms=TERMS, schedule=SCHEDULE), model.weights, step)
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        after = work()
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        assert work() == after > before
    assert sum("when you joined" in line for line in site.lines) == 1


def test_the_first_order_fixes_the_terms_with_template_and_tokeniser(bases, tmp_path):
    model = adapted(bases["gpt2"])
    with Served(write(tmp_path / "a.csv", PAIRS[:5]), tmp_path, model.shape, tokenizer_with()) as site:
        site.ask(SiteRequest("losses", terms=TERMS), model.weights)
        reason, _ = site.ask(SiteRequest("size", terms=Terms(epsilon=8.0, epochs=1.0, system="Hi")), model.weights)
        assert reason == "wrong_manifest"
        site.read_with(tokenizer_with(["odd"]), timing.slow_template())
        reason, _ = site.ask(SiteRequest("size", terms=TERMS), model.weights)
        assert reason == "wrong_manifest"


def test_rows_are_computed_without_subnormal_numbers_in_every_thread(bases):
    model = adapted(bases["gpt2"])
    least = torch.full((1 << 18,), 1e-30)
    left = []
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        with model.get_submodule("wte").register_forward_pre_hook(lambda *_: left.append((least * 1e-10).max())):
            clipper = clipping.Clipper("fp32")
            clipper.sum(model, [random_rows(1)], [1.0], lambda: None)
            clipper.mean_loss(model, random_rows(1), [], lambda: None)
            clipper.try_out(model, 20)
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
