"""The template for Ollama. tests_integration/test_ollama.py gives it to the real program."""

import ast
import re

from fedgpt2.model.chat.ollama_modelfile import modelfile
from fedgpt2.model.chat.template import ChatTemplate, plain_template


def literals(text):
    return [ast.literal_eval(each) for each in re.findall(r'\{\{ (".*?") \}\}', text)]


def test_it_has_the_texts_between_the_messages_without_a_second_bos():
    found = literals(modelfile(plain_template("</s>", "<s>"), "<s>", []))
    assert found == ["System: ", "\n\nUser: ", "User: ", "\n\nAssistant: ", "</s>\n\nUser: ", "\n\nAssistant:"]


def test_quotes_do_not_end_it():
    text = modelfile(ChatTemplate('{% for m in messages %}"""{{ m.content }}{% endfor %}'), "", [])
    assert text.count('"""') == 2
    assert literals(text)[0] == '"""'


def test_what_ollama_would_drop_is_escaped():
    system = "Prix\u00a0: \u200c\u3000é"
    text = modelfile(plain_template(), "", [], system=system)
    assert text.replace("\n", "").isprintable()
    assert f"System: {system}\n\nUser: " in "".join(literals(text))
    assert "SYSTEM" not in text
    assert 'SYSTEM """Sé\nbreve."""' in modelfile(plain_template(), "", [], system="Sé\nbreve.")
