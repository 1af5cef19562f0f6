"""Chat templates give the text that transformers gives, and hostile ones are refused."""

import json
import sys

import pytest

from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat import render as rendering
from fedgpt2.model.chat.messages import Message
from fedgpt2.model.chat.render import Rejection, render, render_each
from fedgpt2.model.chat.template import PLAIN, ChatTemplate
from fedgpt2.model.pretrained.chat_template import read_template
from fedgpt2.model.pretrained.tokenizer import tokenizer_files
from tests.model.chat.templates import CHATML, ELABORATE, GREEDY, LOOPING

QUESTION = [Message("user", "Why?")]
CALLS = {"tool_calls": [{"name": "<é>", "arguments": {"b": 1, "a": None}}], "reasoning": "hm"}
CONVERSATIONS = [
    QUESTION,
    [Message("system", "Be brief."), Message("user", " {{ 1 }} 日本\r\n\u2028"), Message("assistant", "", CALLS)],
    [*QUESTION, Message("assistant", "So.", {"tool_calls": None}), Message("user", "<b>&")],
]


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """A folder with GPT-2's tokeniser, and that tokeniser in transformers."""
    from transformers import AutoTokenizer

    folder = tmp_path_factory.mktemp("tokenizer")
    for name, text in tokenizer_files().items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder, AutoTokenizer.from_pretrained(folder)


@pytest.mark.slow
@pytest.mark.parametrize("prompt", [False, True])
@pytest.mark.parametrize("source", [PLAIN.source, CHATML, ELABORATE], ids=["plain", "chatml", "elaborate"])
def test_the_text_is_that_of_transformers(reference, source, prompt):
    folder, tokenizer = reference
    (folder / "chat_template.jinja").write_text(source)
    chats = [[{"role": m.role, "content": m.content, **m.further} for m in each] for each in CONVERSATIONS]
    expected = tokenizer.apply_chat_template(chats, chat_template=source, add_generation_prompt=prompt, tokenize=False)
    assert list(render_each(read_template(folder), CONVERSATIONS, prompt=prompt)) == expected


def test_the_plain_prompt_is_the_start_of_the_plain_conversation():
    assert render(PLAIN, QUESTION, prompt=True) == "User: Why?\n\nAssistant:"
    assert render(PLAIN, [*QUESTION, Message("assistant", "So.")]) == "User: Why?\n\nAssistant: So."


@pytest.mark.slow
def test_batches_keep_the_order(monkeypatch):
    monkeypatch.setattr(rendering, "_BATCH_BYTES", 20_000)
    texts = render_each(PLAIN, ([Message("user", str(i))] for i in range(1000)))
    assert list(texts) == [f"User: {i}" for i in range(1000)]


def test_a_rejection_concerns_one_conversation():
    template = ChatTemplate("{% if messages | length > 1 %}{{ raise_exception('too\x1b long') }}{% endif %}ok")
    assert list(render_each(template, [QUESTION * 2, QUESTION])) == [Rejection("too\ufffd long"), "ok"]
    with pytest.raises(ChatTemplateError, match="rejects the conversation: too"):
        render(template, QUESTION * 2)


def test_the_date_is_that_of_the_template():
    assert render(ChatTemplate("{{ strftime_now('%d %b %Y') }}", day="2024-07-26"), QUESTION) == "26 Jul 2024"


ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the memory")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "cause"),
    [
        pytest.param(LOOPING, "takes too much time", id="loop"),
        pytest.param(GREEDY, "needs too much memory", id="memory", marks=ON_LINUX),
        pytest.param("{{ 'a' * 10 ** 6 }}", "makes 1,000,000 characters", id="long"),
        pytest.param("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "recursion", id="recursion"),
        pytest.param("{{ messages.__class__.__mro__ }}", "unsafe", id="attribute"),
        pytest.param("{% include 'config.json' %}", "no loader", id="file"),
        pytest.param("{% for %}", "Expected an expression", id="syntax"),
    ],
)
def test_a_hostile_template_is_refused_in_one_line(source, cause):
    with pytest.raises(ChatTemplateError, match=cause) as refusal:
        list(render_each(ChatTemplate(source), [QUESTION] * 10_000))
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    "stated", [CHATML, [{"name": "rag", "template": "x"}, {"name": "default", "template": CHATML}]]
)
def test_the_file_goes_before_the_configuration(tmp_path, stated):
    config = {"chat_template": stated, "eos_token": {"content": "</s>"}, "tokenizer_class": "LlamaTokenizer"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    assert read_template(tmp_path) == ChatTemplate(CHATML, (("eos_token", "</s>"),))
    (tmp_path / "chat_template.jinja").write_bytes(b"\xef\xbb\xbfa\r\nb")
    assert read_template(tmp_path).source == "a\nb"
    (tmp_path / "chat_template.jinja").write_text("\n")
    assert read_template(tmp_path) is None


@pytest.mark.parametrize("stated", [7, "\ud800", "a" * (1 << 21)], ids=["number", "surrogate", "long"])
def test_an_unusable_template_is_refused(tmp_path, stated):
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"chat_template": stated}))
    with pytest.raises(UsageError, match="chat_template"):
        read_template(tmp_path)
