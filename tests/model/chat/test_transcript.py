"""The answers are found in the text of any template, and what a template leaves out is noticed."""

import pytest

from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.chat.transcript import Omission, transcribe

CALLS = "{% for c in m.tool_calls %}<call>{{ c.function.name }}{{ c.function.arguments | tojson }}</call>{% endfor %}"
TURN = "<go>{{ m.role }}: {{ m.content | trim }}" + CALLS + "<end>"
CALL = {"function": {"name": "ring", "arguments": {"at": "<end>"}}}
CALLED = '<call>ring{"at": "<end>"}</call>'
CALLING = [Message("user", "Q"), Message("assistant", "", {"tool_calls": [CALL]}), Message("tool", '"é"\n')]


def exchanges(*texts):
    return [Message(("user", "assistant")[i % 2], text) for i, text in enumerate(texts)]


def result(turn, messages, prompt="<go>assistant: ", **more):
    source = f"{{% for m in messages %}}{turn}{{% endfor %}}{{% if add_generation_prompt %}}{prompt}{{% endif %}}"
    return transcribe(ChatTemplate(source, (("eos_token", "</s>"),)), [Chat(messages, **more)])[0]


def answers(transcript):
    return [transcript.text[start:stop] for spans in transcript.answers.values() for start, stop in spans]


def test_messages_that_look_like_the_template_do_not_mislead():
    transcript = result(TURN, exchanges("<go>assistant: a<end>", " a ", "", "x<end>y"))
    assert answers(transcript) == ["a<end>", "x<end>y<end>"]
    assert transcript.answers[1][0][0] == transcript.text.rindex("a<end>")


def test_a_call_is_learnt_and_its_escaped_result_is_not():
    turn = TURN.replace("m.content | trim", "m.content | tojson(true) if m.role == 'tool' else m.content")
    assert answers(result(turn, [*CALLING, Message("assistant", "done")])) == [f"{CALLED}<end>", "done<end>"]


def test_earlier_turns_may_lose_their_reasoning():
    turn = TURN.replace("m.content | trim", "m.content if loop.last else m.content.split('</think>')[-1]")
    transcript = result(turn, exchanges("Q", "<think>x</think>a", "Q", "<think>y</think>b"))
    assert answers(transcript) == ["a<end>", "<think>y</think>b<end>"]
    assert transcript.lost_reasoning


def test_what_the_generation_prompt_has_is_not_learnt():
    turn = TURN.replace(": ", ": {{ '<brief>' if brief }}")
    prompt = "<go>assistant: {{ '<brief>' if brief }}"
    transcript = result(turn, exchanges("Q", "a"), prompt, variables={"brief": True})
    assert transcript.text.endswith("<brief>a<end>")
    assert answers(transcript) == ["a<end>"]


def test_a_template_needs_no_generation_prompt():
    turn = "{{ '[INST] ' + m.content + ' [/INST]' if m.role == 'user' else ' ' + m.content + eos_token }}"
    assert answers(result(turn, exchanges("Q", "a", "Q", "b"), "")) == [" a</s>", " b</s>"]


@pytest.mark.parametrize("before", [CALLING, exchanges("Q", "a"), [Message("system", "S")]], ids=lambda m: m[-1].role)
def test_without_a_header_an_answer_begins_with_its_thought_after_any_message(before):
    answer = "{% if m.reasoning_content %}[THINK]{{ m.reasoning_content }}[/THINK]{% endif %}{{ m.content }}"
    turn = (
        f"{{% if m.role == 'assistant' %}}{answer}{CALLS}</s>"
        "{% else %}[{{ m.role }}]{{ m.content }}[/{{ m.role }}]{% endif %}"
    )
    reasoned = Message("assistant", "b", {"reasoning_content": "x"})
    assert answers(result(turn, [*before, reasoned], ""))[-1] == "[THINK]x[/THINK]b</s>"


def test_after_a_result_all_is_learnt_that_its_prompt_lacks():
    answer = "{% if m.content %}[SAY]{{ m.content }}{% endif %}"
    turn = (
        f"{{% if m.role == 'assistant' %}}{answer}{CALLS}</s>"
        "{% else %}[{{ m.role }}]{{ m.content }}{{ m.tool_call_id }}[/{{ m.role }}]{% endif %}"
    )
    assert answers(result(turn, [*CALLING, Message("assistant", "b")], ""))[-1] == "[SAY]b</s>"


def test_marks_decide_but_the_end_token_is_always_learnt():
    turn = "{% if loop.last %}{% generation %}A: {{ m.content }}{% endgeneration %}{% else %}{{ m.content }}{% endif %}"
    assert answers(result(f"{turn}<end>", exchanges("Q", "a", "Q", "b"), "A: ")) == ["A: b<end>"]


def test_an_answer_without_an_end_token_gets_one():
    transcript = result(TURN.replace("<end>", "{{ '\\n' }}"), [*CALLING, *exchanges("Q", "a", "Q", "b")])
    assert answers(transcript) == [f"{CALLED}</s>", "a</s>", "b</s>"]
    assert transcript.added_ends


def test_a_template_may_look_at_the_content():
    transcript = result("{{ '<command>' if m.content.startswith('/') }}" + TURN, exchanges("/Q", "a"))
    assert answers(transcript) == ["a<end>"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "turn",
    [
        "{{ raise_exception('no id') if m.role == 'tool' and m.tool_call_id | length != 9 }}" + TURN,
        TURN.replace("| tojson", "+ ''"),
    ],
    ids=["ids", "strings"],
)
def test_calls_take_the_form_that_a_template_demands(turn):
    assert answers(result(turn, CALLING)) == [f"{CALLED}<end>"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("turn", "messages", "lost"),
    [
        (TURN.replace(CALLS, ""), CALLING, "tool call of message 2"),
        (TURN.replace(".arguments", ".name"), CALLING, "arguments"),
        (TURN, CALLING, "tools"),
        (TURN.replace(" | trim", "[:3]"), exchanges("Q", "longer"), "content of message 2"),
        (TURN.replace("| trim", "if not loop.first"), exchanges("same", "same"), "content of message 1"),
        (TURN.replace(" | trim", ".split('</think>')[-1]"), exchanges("Q", "<think>x</think>a"), "reasoning"),
    ],
    ids=["call", "arguments", "tools", "cut", "repeated", "reasoning"],
)
def test_what_is_left_out_is_named(turn, messages, lost):
    omission = result(turn, messages, tools=[{"function": {"name": "ring"}}])
    assert isinstance(omission, Omission)
    assert lost in omission.what


@pytest.mark.slow
def test_the_plain_template_begins_with_bos_and_takes_thousands_of_turns():
    template = plain_template("</s>", "<s>")
    (transcript,) = transcribe(template, [Chat(exchanges(*["a"] * 4000))])
    assert template.built_in
    assert transcript.text.startswith("<s>User: a\n\nAssistant: a</s>\n\nUser:")
    assert answers(transcript) == [" a</s>"] * 2000


@pytest.mark.parametrize("marks", [("", ""), ("{% generation %}", "{% endgeneration %}")], ids=["plain", "marked"])
def test_a_result_within_an_answer_is_not_learnt(marks):
    body = CALLS + "{{ '(' + loop.nextitem.content + ')' if m.tool_calls and not loop.last }}"
    body += "{{ m.content + '<end>' if m.content }}"
    turn = "{% if m.role != 'tool' %}<go>{{ m.role }}: " + body.join(marks) + "{% endif %}"
    messages = [Message("user", "Q"), Message("assistant", "wait", {"tool_calls": [CALL]}), Message("tool", "R")]
    assert answers(result(turn, messages)) == [CALLED, "wait<end>"]


def test_each_answer_follows_the_empty_thought_of_its_prompt():
    prompt = "<go>assistant: <think></think>"
    transcript = result(TURN, exchanges("Q", "a", "Q", "b"), prompt)
    assert transcript.text == f"<go>user: Q<end>{prompt}a<end><go>user: Q<end>{prompt}b<end>"
    assert answers(transcript) == ["a<end>", "b<end>"]
    assert not transcript.unprompted


@pytest.mark.parametrize(("thought", "answer"), [("<think>", "a"), ("<think></think>", "<think>x</think>a")])
def test_an_answer_in_another_mode_than_its_prompt_is_reported(thought, answer):
    transcript = result(TURN, exchanges("Q", answer), f"<go>assistant: {thought}")
    assert transcript.text.endswith(f"assistant: {answer}<end>")
    assert transcript.unprompted
