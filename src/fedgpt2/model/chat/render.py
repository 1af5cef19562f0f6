"""Turn conversations into text, as `apply_chat_template` of transformers does.

A template is an untrusted program. Jinja's sandbox keeps it from files and modules, but not from looping or from
filling the memory, so it runs in a process of its own (`chat.worker`) that the kernel limits.
"""

import json
import os
import signal
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import Any

from fedgpt2.errors import ChatTemplateError, printable
from fedgpt2.model.chat.messages import Chat, Conversation, Message
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.system.launch.child import Child, python_command, with_package

_WORKER = Path(__file__).with_name("worker.py")
_BATCH_BYTES = 8 << 20  # of conversations in one request
_REASONING = ("reasoning_content", "thinking", "reasoning")  # names of one field; templates read the first two
OTHER_TEMPLATE = (
    "put another chat_template.jinja into the model's folder or export; an empty one selects the plain template"
)

Span = tuple[int, int]  # start and stop in a text, in characters


@dataclass(frozen=True)
class Output:
    """What a template has written for one conversation."""

    text: str
    marked: Sequence[Span]  # what stood in {% generation %}


@dataclass(frozen=True)
class Failure:
    """An error of a template on one conversation, such as for a key that a message lacks."""

    reason: str  # printable


@dataclass(frozen=True)
class Rejection:
    """A template's refusal of one conversation, such as for roles that do not alternate."""

    reason: str  # the template's words, printable


class Worker:
    """The process that runs templates. It starts with the first request, in 0.1 s, and serves until `close`."""

    def __init__(self) -> None:
        self._child: Child | None = None

    @classmethod
    def apart(cls, template: ChatTemplate) -> "Worker":
        """Start one for `template` in which no request affects another. Blocking. Raises ChatTemplateError."""
        worker = cls()
        worker._child = _start("apart")
        worker.ask(_head(template))  # the copies inherit the compiled template
        worker.ask(_head(template))  # the first copy has other addresses than the later ones, so it gets no row
        return worker

    def ask(self, request: bytes) -> list[bytes]:
        """Return the lines of the reply to a request of `chat.worker`. Blocking. Raises ChatTemplateError."""
        child = self._child = self._child or _start()
        requests, replies = child.pipes
        with suppress(BrokenPipeError):  # it has ended, and says why below
            requests.write(request + b"\n")
            requests.flush()
        lines: list[bytes] = []
        for line in replies:
            if line == b"\n":
                return lines
            lines.append(line)

        _, errors = child.process.communicate()
        self.close()
        if child.process.returncode == -signal.SIGPROF:
            raise ChatTemplateError(f"the chat template takes too much time; {OTHER_TEMPLATE}")
        said = errors.decode(errors="replace").splitlines() or ["its process crashed"]
        raise ChatTemplateError(f"the chat template fails: {printable(said[-1])}; {OTHER_TEMPLATE}")

    def close(self) -> None:
        """End the process, if it has been started."""
        if self._child:
            self._child.close()
        self._child = None


def _start(*arguments: str) -> Child:
    command = python_command(_WORKER, *arguments)
    try:
        return Child(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, environment=with_package(os.environ))
    except OSError as error:
        raise ChatTemplateError(f"the chat template's process cannot be started: {error.strerror}") from error


def render(
    template: ChatTemplate,
    conversation: Conversation,
    *,
    prompt: bool = False,
    variables: Mapping[str, Any] | None = None,
) -> str:
    """Return the text of one conversation. Blocking. Raises as `render_each` does, and also for a rejection."""
    (text,) = render_each(template, [conversation], prompt=prompt, variables=variables)
    if isinstance(text, Rejection):
        raise ChatTemplateError(f"the chat template rejects the conversation: {text.reason}")
    return text


def render_each(
    template: ChatTemplate,
    conversations: Iterable[Conversation],
    *,
    prompt: bool = False,
    variables: Mapping[str, Any] | None = None,
    worker: Worker | None = None,
) -> Iterator[str | Rejection]:
    """Yield the text of each conversation, in order; reads 8 MB of them ahead. Blocking.

    `prompt`: end each text with the start of the assistant's turn (`add_generation_prompt`).
    `variables`: further ones of the template, such as `enable_thinking`.
    `worker`: a process that several calls share; by default, each starts its own.
    Raises ChatTemplateError if the template is invalid, fails, or exceeds a limit of `chat.worker`.
    """
    chats = (
        Chat(messages, variables={**(variables or {}), "add_generation_prompt": prompt}) for messages in conversations
    )
    for reply in render_chats(template, chats, worker):
        if isinstance(reply, Failure):
            raise ChatTemplateError(f"the chat template fails: {reply.reason}; {OTHER_TEMPLATE}")
        yield reply.text if isinstance(reply, Output) else reply


def render_chats(
    template: ChatTemplate, chats: Iterable[Chat], worker: Worker | None = None
) -> Iterator[Output | Rejection | Failure]:
    """Yield what the template makes of each conversation with its tools, in order; reads 8 MB ahead. Blocking.

    Raises ChatTemplateError if the template is invalid, or exceeds a limit of `chat.worker`.
    """
    batch: list[bytes] = []
    size = 0
    with ExitStack() as stack:
        worker = worker or stack.enter_context(closing(Worker()))
        for chat in chats:
            messages = [_fields(message) for message in chat.messages]
            batch.append(_line({"tools": chat.tools or None, **chat.variables, "messages": messages}))
            size += len(batch[-1])
            if size >= _BATCH_BYTES:
                yield from _render_batch(template, batch, worker)
                batch, size = [], 0
        if batch:
            yield from _render_batch(template, batch, worker)


def _fields(message: Message) -> dict[str, Any]:
    """Return a message as transformers gives it to a template."""
    further = {name: value for name, value in message.further.items() if value is not None}
    fields = {"role": message.role, "content": message.content, **further}
    for name in _REASONING:
        if name in fields:
            return {"thinking": fields[name], **fields, "reasoning_content": fields[name]}
    return fields


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


def _head(template: ChatTemplate) -> bytes:
    variables = {**dict(template.tokens), "add_generation_prompt": False, "documents": None}
    return _line({"source": template.source, "day": template.day, "variables": variables})


def _render_batch(
    template: ChatTemplate, batch: Sequence[bytes], worker: Worker
) -> Iterator[Output | Rejection | Failure]:
    lines = worker.ask(b"".join([_head(template), *batch]))
    if not lines:  # the worker was made by `Worker.apart`, and goes on
        raise ChatTemplateError(f"the chat template fails, or exceeds a limit; {OTHER_TEMPLATE}")
    for line in lines:
        reply = json.loads(line)
        if "rejected" in reply:
            yield Rejection(printable(reply["rejected"]))
        elif "failed" in reply:
            yield Failure(printable(reply["failed"]))
        else:
            yield Output(reply["text"], [(start, stop) for start, stop in reply["marked"]])
