"""The prompts of `fedgpt2 sample --prompts`, in files as people have them."""

import gzip

import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.files.prompts import read_prompts
from fedgpt2.errors import UnreadableTextError

PROMPTS = ["Hello, world", "Naïve, no", "Yes, sir"]
LINES = "\n".join(PROMPTS)


def prompts_of(name, content, **settings):
    chats, _ = read_prompts(name, content, DataSource(**settings))
    return [chat.messages[-1].content for chat in chats]


def table(header, ending=""):
    return "".join([f"{header}\n", *(f'"{prompt}"{ending}\n' for prompt in PROMPTS)]).encode()


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("standard input", LINES.encode()),
        ("a.txt", f"\n{LINES}\n\n".replace("\n", "\r\n").encode("utf-16")),
        ("a.txt.gz", gzip.compress(LINES.encode("utf-8-sig"), mtime=0)),
        ("a.csv", table("question")),
        ("a.csv", table("Question,text", ",This is a remark on it.")),
        ("a.csv", table("question,answer", ",So.")),
        ("standard input", "".join(f'{{"id": 1, "prompt": "{prompt}"}}\n' for prompt in PROMPTS).encode()),
        ("a.json", str(PROMPTS).replace("'", '"').encode()),
    ],
)
def test_the_same_prompts_in_any_form(name, content):
    assert prompts_of(name, content) == PROMPTS


def test_a_conversation_keeps_its_turns_up_to_the_last_question():
    (chat,), _ = read_prompts("a.csv", b"system,question,answer\nBe brief.,Why?,So.\n", DataSource())
    assert [message.content for message in chat.messages] == ["Be brief.", "Why?"]


def test_the_advised_column_is_read():
    content = table("first,second", ",This is a text too.")
    with pytest.raises(UnreadableTextError, match=r"--data\.column"):
        prompts_of("a.csv", content)
    assert prompts_of("a.csv", content, column="first") == PROMPTS


def test_a_file_without_prompts_is_refused():
    with pytest.raises(UnreadableTextError, match="no prompts"):
        prompts_of("a.txt", b" \n")
