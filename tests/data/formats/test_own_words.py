"""`--data.question` and `--data.answer` build a conversation from columns, the same from every format."""

from pathlib import Path

import pytest

from fedgpt2.api.settings import from_python
from fedgpt2.config import DataSource, TrainConfig
from fedgpt2.data.files.prompts import read_prompts
from fedgpt2.data.formats.record_values import parsed
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.messages import Use
from tests.data.formats.record_files import FORMS, advised, refusal, said, written
from tests.data.writers import chats_in, opened

RECORD = {
    "Customer Question": "Which {one} is it?\\n",
    "v1.2": "new",
    "note: long": "none",
    "choices": ["lamp", "it's é", "rope"],
    "answer": 1,
    "key": "C",
    "facts": {"sizes": [1, -2], "where": {"shelf": "top"}},
    "reply_0": "No.",
    "reply_1": "Yes.",
    "text": "Some text.",
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("{customer question}", "Which {one} is it?\\n"),
        ("Customer Question", "Which {one} is it?\\n"),
        (r"{{a}}\n{v1.2}\t\\n{note: long}", "{a}\nnew\t\\nnone"),
        ("{choices}", '["lamp", "it\'s é", "rope"]'),
        ("{facts}", '{"sizes": [1, -2], "where": {"shelf": "top"}}'),
        (
            "{choices[0]} {choices[-1]} {facts.sizes[1]} {facts[where]['shelf']} {Facts.Where.shelf}",
            "lamp rope -2 top top",
        ),
        ("facts.sizes[0]", "1"),
        ("{choices[answer]}, {choices[key]}, {answer:letter}, {reply_[answer]}", "it's é, rope, B, Yes."),
        ("{choices:letters}", "A. lamp\nB. it's é\nC. rope"),
        ("{choices:numbers}", "1. lamp\n2. it's é\n3. rope"),
        ("{facts.sizes:lines}", "1\n-2"),
    ],
)
def test_a_value_is_written_alike_from_every_format(tmp_path, form, words, text):
    path = written(tmp_path, [RECORD] * 3, form)
    assert said(path, question=words, answer=words) == [[f"user: {text}", f"learnt: {text}"]] * 3


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("{choice}", "no column choice, it has Customer Question, v1.2, note: long, choices, answer"),
        ("Say hello", "no column Say hello, it has Customer Question"),
        ("{facts.size}", "facts has no key size, but sizes, where"),
        ("{choices[3]}", "choices has no item 3, but [0] to [2]"),
        ("{choices.__class__}", "choices has no item __class__"),
        ("{text.upper}", "text has no upper, since it is no list or object"),
        ("{answer:>9}", "no style :>9, there are :lines, :letters"),
        ("{text:letters}", "text is no list for :letters"),
    ],
)
def test_a_missing_value_is_one_line_that_names_what_there_is(tmp_path, form, words, cause):
    assert cause in refusal(written(tmp_path, [RECORD] * 3, form), question=words, answer="{key}")


@pytest.mark.parametrize("words", ["{a", "a}", "{}", "{a!r}", "{{a}}"])
def test_wrong_braces_are_refused_before_any_file_is_read(words):
    with pytest.raises(UsageError, match=r"--data\.answer .*write a column as \{NAME\}"):
        DataSource(question="{a}", answer=words)


def test_the_flags_exclude_a_column():
    with pytest.raises(UsageError, match=r"take the place of --data\.column"):
        DataSource(column="a,b", question="{a}", answer="{b}")


def test_one_flag_alone_gets_the_other_as_advice(tmp_path):
    path = written(tmp_path, [{"question": "Why?", "answer": "So."}] * 3)
    assert advised(path, question="Say: {question}") == [{"answer": "{answer}"}]


@pytest.mark.parametrize("form", FORMS)
def test_an_empty_value_gives_no_answer_and_a_short_list_names_its_record(tmp_path, form):
    rows = [{"q": "Why?", "a": {"text": texts}} for texts in (["So.", "Thus."], [], None, ["So."])]
    path = written(tmp_path, rows, form)
    answers = [chat[-1] for chat in said(path, question="q", answer="Well: {a.text[0]}")]
    assert answers == ["learnt: Well: So.", "learnt: ", "learnt: ", "learnt: Well: So."]
    assert ": a[text] has no item 1, but [0]; " in refusal(path, question="q", answer="{a.text[1]}")


@pytest.mark.parametrize("form", FORMS)
def test_a_text_stays_as_it_is_even_if_it_looks_like_messages_or_a_list(tmp_path, form):
    answers = ['[{"role":"user","content":"Hi"}]', "['a','b']", "Two words.", "[{'role': 'user', 'cont"]
    path = written(tmp_path, [{"q": "Why?", "a": answer} for answer in answers], form)
    assert said(path, question="{q}", answer="{a}") == [["user: Why?", f"learnt: {answer}"] for answer in answers]


@pytest.mark.parametrize("form", FORMS)
def test_system_message_tools_and_weights_count_even_in_a_late_record(tmp_path, form):
    plain = {"q": "Why?", "a": "So."}
    last = plain | {"system": "Be kind.", "tools": [{"name": "look_up"}], "weight": 0}
    first, *_, chat = chats_in(written(tmp_path, [plain] * 210 + [last], form), tmp_path, question="q", answer="a")
    assert [each.content for each in chat.messages] == ["Be kind.", "Why?", "So."]
    assert (len(chat.tools), chat.messages[-1].use, first.messages[-1].use) == (1, Use.UNWANTED, Use.LEARNT)


@pytest.mark.parametrize(
    ("content", "question", "answer"),
    [
        ("Shop;May 2027\n\nWhat, then?;Our Reply\nWhy?;So.\nHow?;Thus.\n", "{what, then?}", "{our reply}"),
        ("Why?,So.\nHow?,Thus.\n", "{1}", "{2}"),
    ],
)
def test_the_flags_find_the_header_of_a_table_or_do_without(tmp_path, content, question, answer):
    (path := tmp_path / "a.csv").write_text(content)
    assert said(path, question=question, answer=answer) == [
        ["user: Why?", "learnt: So."],
        ["user: How?", "learnt: Thus."],
    ]


def test_records_in_memory_take_the_same_words(tmp_path):
    data = {"source": [RECORD] * 3, "question": "Pick:\n{choices:lines}", "answer": "{choices[answer]}"}
    config = from_python(TrainConfig(), None, {"data": data, "run": {"dir": tmp_path}}).data
    chats = said(Path(config.source), question=config.question, answer=config.answer)
    assert chats == [["user: Pick:\nlamp\nit's é\nrope", "learnt: it's é"]] * 3


def test_a_file_of_settings_may_have_line_breaks_in_the_words(tmp_path):
    (path := tmp_path / "run.toml").write_text('[data]\nquestion = "Say:\\n{a}"\nanswer = """{b}\nBye."""\n')
    config = from_python(TrainConfig(), path, {}).data
    assert (config.question, config.answer) == ("Say:\n{a}", "{b}\nBye.")


def test_parquet_with_a_text_column_is_not_read_by_row_groups(tmp_path):
    rows = [{"text": f"Shelf {n} holds a kettle.", "shelf": n} for n in range(400)]
    corpus = opened(written(tmp_path, rows, "parquet"), tmp_path, question="And shelf {shelf}?", answer="{text}")
    assert corpus.manifest.packed


def test_prompts_need_no_answer():
    prompts, how = read_prompts("a.csv", b"city,size\nRome,3\nOslo,1\n", DataSource(question="Where is {city}?"))
    assert ([chat.messages[-1].content for chat in prompts], how) == (["Where is Rome?", "Where is Oslo?"], "from city")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("['a' 'b'\n \"it's\"]", ["a", "b", "it's"]),
        ("[ 1.   2.5 -3e-02]", [1, 2.5, -0.03]),
        ("[ True False nan]", [True, False, None]),
        ("{'a': array([], shape=(0,), dtype=object), 'b': array(['x'], dtype='<U1')}", {"a": [], "b": ["x"]}),
        ("[np.str_('a'), ('b', None)]", ["a", ("b", None)]),
        *((text, text) for text in ("[1 2 ... 9]", "[INST] Hi", "[open('a')]", "[1] [2]", "[1], 2", "{1, 2}")),
    ],
)
def test_a_cell_is_read_as_python_and_numpy_print_it(text, value):
    assert parsed(text) == value
