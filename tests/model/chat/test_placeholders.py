"""A template that sees only placeholders gives the text and the answers that it would give on the conversation."""

from contextlib import closing

import pytest

from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.placeholders import BlindTemplate
from fedgpt2.model.chat.render import Failure
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.chat.transcript import Omission, Transcript, transcribe
from tests.model.chat.test_transcript import TURN, exchanges

ARGUMENTS = {"city": 'Zürich "am" See\\', "nights": 3, "price": 9.5, "pets": [True, None, "cat"]}
CALL = {"id": "call00001", "type": "function", "function": {"name": "book", "arguments": ARGUMENTS}}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "description": "Where to?"}}}
TOOL = {"type": "function", "function": {"name": "book", "description": "Book a room.", "parameters": SCHEMA}}
CHATS = [
    Chat(exchanges('Is Zoe\'s \\ "bed" free?', "yes")),
    Chat(exchanges("  Wie geht's, Zoë?\n", " 好\n\nja ")),
    Chat([Message("system", "Be brief. /no_think"), *exchanges("Q", "a", "Q", "b")]),
    Chat(exchanges("Q", "<think>\nwhy\n</think>\n\nso", "And?", "<think>then</think>done")),
    Chat([Message("user", "Q"), Message("assistant", "a", {"reasoning_content": "because"})]),
    Chat([Message("user", "Q", {"speaker": "nurse"}), Message("assistant", "a")], variables={"lang": "de"}),
    Chat(exchanges("Qz7319p0 is no placeholder", "a"), variables={"enable_thinking": False}),
    Chat(
        [
            Message("user", "A room?"),
            Message("assistant", "", {"tool_calls": [CALL]}),
            Message("tool", '{"free": "ja"}', {"tool_call_id": "call00001"}),
            Message("assistant", "Booked."),
        ],
        [TOOL],
    ),
]


def template_of(turn):
    prompt = "{% if add_generation_prompt %}<go>assistant: {% endif %}"
    return ChatTemplate(f"{{% for m in messages %}}{turn}{{% endfor %}}{prompt}", (("eos_token", "</s>"),))


def blind(template, chats, system=""):
    with closing(BlindTemplate(template, system)) as hidden:
        return [hidden.transcribe(chat) for chat in chats]


TEMPLATES = {
    "plain": plain_template(),
    "trimming": template_of(TURN),
    "keys": template_of("{{ lang }}{{ m.speaker }}" + TURN),
    "ascii": template_of(TURN.replace("tojson", "tojson(true)")),
    "python": template_of(TURN.replace(" | tojson", "")),
    "without thoughts": template_of(
        TURN.replace("m.content | trim", "m.content if loop.last else m.content.split('</think>')[-1]")
    ),
    "marking": template_of(
        f"{{% if m.role == 'assistant' %}}{{% generation %}}{TURN}{{% endgeneration %}}{{% else %}}{TURN}{{% endif %}}"
    ),
}


@pytest.mark.parametrize(
    "name", [pytest.param(each, marks=[pytest.mark.slow] * (each != "plain")) for each in TEMPLATES]
)
def test_the_result_is_that_of_the_conversation_itself(name):
    chats = CHATS if name == "plain" else [Chat(each.messages, variables=each.variables) for each in CHATS]
    wanted = transcribe(TEMPLATES[name], chats)
    assert all(isinstance(each, Transcript) for each in wanted)
    assert blind(TEMPLATES[name], chats) == wanted


def test_the_template_sees_no_word_and_no_number_but_those_of_the_hosts_system_message():
    words = ("Zoe", "Zürich", "book", "city", "room", "9.5", "because", "brief", "true", "Hi")
    found = "".join(f"{{% if '{word}' in (messages, tools) | tojson %}}[{word}]{{% endif %}}" for word in words)
    plain = plain_template()
    chats = [*CHATS, Chat([Message("system", "Hi"), *CHATS[0].messages])]
    *others, last = blind(ChatTemplate(found + plain.source, plain.tokens), chats, system="Hi")
    assert not any(each.text.startswith("[") for each in others)
    assert last.text.startswith("[Hi]System")


@pytest.mark.slow
def test_a_template_that_changes_or_multiplies_a_text_loses_only_that_conversation():
    chats = [Chat(exchanges(f" {'long ' * 9000}", "a")), Chat(exchanges("Q", "a"))]
    for action, kind in (("m.content | upper", Omission), ("m.content * 99", Failure)):
        template = template_of(TURN.replace("m.content | trim", f"({action}) if m.content[0] == ' ' else m.content"))
        assert [type(each) for each in blind(template, chats)] == [kind, Transcript]
