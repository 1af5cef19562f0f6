"""Write Ollama's Modelfile for a chat template.

Ollama runs no Jinja. It would take its own most similar template, without the default system message, or none.
So the texts that our template puts between the messages are found by trial, and written as a template of Go.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from fedgpt2.model.chat.messages import Message
from fedgpt2.model.chat.render import Rejection, render_each
from fedgpt2.model.chat.template import ChatTemplate

_CONTENT = "content7319"  # no template has this word


def modelfile(
    template: ChatTemplate,
    begin: str,
    stops: Sequence[str],
    variables: Mapping[str, Any] | None = None,
    system: str = "",
) -> str:
    """Return the Modelfile of a model in the same folder. Blocking. Raises as `render_each` does.

    `begin`: the BOS token if the tokeniser adds one, as Ollama then does too. `stops`: texts that end an answer.
    `system`: the system message for conversations that have none.
    """
    trials = [
        [Message(role, _CONTENT) for role in roles] for roles in (("user", "assistant", "user"), ("system", "user"))
    ]
    replies = render_each(template, trials, prompt=True, variables=variables)
    texts = ["" if isinstance(reply, Rejection) else reply for reply in replies]
    dialogue, with_system = ([*map(_literal, text.removeprefix(begin).split(_CONTENT))] for text in texts)
    lines = ["FROM .", *(f'PARAMETER stop """{stop}"""' for stop in stops if '"' not in stop)]
    # A Modelfile cannot escape quotes, and Ollama drops what is not printable, such as a no-break space. Its template
    # can escape both.
    if system and '""' not in f'{system}"' and system.replace("\n", "").isprintable():
        lines.append(f'SYSTEM """{system}"""')
    if len(dialogue) == 4:
        start, before_answer, after_answer, prompt = dialogue
        before_system, after_system = with_system[:2] if len(with_system) == 3 else (start, _literal("\n\n"))
        if system:
            start = before_system + _literal(system) + after_system
        parts = (
            *("{{ if .System }}", before_system, "{{ .System }}", after_system, "{{ else }}", start, "{{ end }}"),
            '{{ range .Messages }}{{ if eq .Role "user" }}{{ .Content }}{{ else if eq .Role "assistant" }}',
            *(before_answer, "{{ .Content }}", after_answer, "{{ end }}{{ end }}", prompt),
        )
        lines.append(f'TEMPLATE """{"".join(parts)}"""')
    return "\n".join(lines) + "\n"


def _literal(text: str) -> str:
    """Return the action that writes `text`. Its quotes are escaped by their code, so that no three end the template."""
    escaped = json.dumps(text, ensure_ascii=False)[1:-1].replace('\\"', "\\x22")
    escaped = "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in escaped)
    return f'{{{{ "{escaped}" }}}}'
