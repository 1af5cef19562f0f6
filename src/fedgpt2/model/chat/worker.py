"""The program that runs a chat template for `chat.render`. It imports nothing heavy of this package.

Requests and their replies are lines of JSON, and end with an empty line. The first line of a request has the template;
each further one has the variables of a conversation, and its reply is {"text": TEXT, "marked": SPANS},
{"rejected": REASON} or {"failed": REASON}. After any other failure, the cause is on stderr and the exit code is 1. The
kernel ends the process with SIGPROF if it takes too much CPU time. With the argument `apart`, each request after the
first is answered in a copy of the process, and one that fails gets only the empty line.

The template finds the filters, tags and functions that transformers 5 offers (utils/chat_template_utils.py).
"""

import io
import json
import resource
import signal
import sys
from collections.abc import Callable
from datetime import datetime
from functools import lru_cache
from itertools import takewhile
from typing import IO, Any, NoReturn, cast

from jinja2 import Environment, Template, UndefinedError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

# Published templates need less than a tenth of these limits. Bytes are those of a conversation as JSON.
_SPARE_SECONDS = 2.0  # CPU time, for compiling and for all conversations that exceed their own time:
_SECONDS_EACH = 0.005
_SECONDS_PER_BYTE = 5e-6
_MEMORY = 512 << 20  # bytes of address space
_MEMORY_PER_BYTE = 50
_SPARE_CHARACTERS = 1 << 16  # of a text, beside:
_CHARACTERS_PER_BYTE = 8
_DEEP = 100  # levels of a conversation that may exhaust the stack
_MOST_OUTPUT = 1 << 29  # bytes of the replies to a request, which the parent holds in memory


class _RejectedError(Exception):
    """The template has called `raise_exception`."""


class _Generation(Extension):
    """The tag {% generation %}, which marks the assistant's text for a masked loss."""

    tags = {"generation"}  # noqa: RUF012  (Jinja declares it)

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self.written = io.StringIO()  # of the current conversation
        self.bodies: list[tuple[int, str]] = []  # each with the length of the text that was written before it

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        return nodes.CallBlock(self.call_method("_body"), [], [], body).set_lineno(line)

    def _body(self, caller: Callable[[], str]) -> str:
        body = caller()
        self.bodies.append((self.written.tell(), body))
        return body

    def render(self, template: Template, variables: dict[str, Any]) -> tuple[str, list[tuple[int, int]]]:
        """Return the text, and the start and stop of each marked part."""
        self.written = io.StringIO()
        self.bodies = []
        self.written.writelines(template.generate(variables))
        text = self.written.getvalue()
        spans = []
        stop = 0
        for earliest, body in self.bodies:
            start = text.find(body, max(earliest, stop))  # later than `earliest` if a macro holds its output back
            if body and start >= 0:
                stop = start + len(body)
                spans.append((start, stop))
        return text, spans


def _reject(reason: object) -> NoReturn:
    raise _RejectedError(reason)


def _to_json(
    value: object,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Replaces Jinja's filter, which escapes HTML."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


@lru_cache(maxsize=1)
def _compile(source: str, day: str) -> Template:
    now = datetime.fromisoformat(day) if day else datetime.now()
    sandbox = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, loopcontrols]
    )
    sandbox.filters["tojson"] = _to_json
    sandbox.globals["raise_exception"] = _reject
    sandbox.globals["strftime_now"] = lambda format: now.strftime(format)
    return sandbox.from_string(source)


def _limit(size: int) -> None:
    """Set the limits for a conversation of `size` bytes. Time that earlier ones left is kept, up to the spare time."""
    left, _ = signal.getitimer(signal.ITIMER_PROF)  # counts CPU time, so a busy machine does not reach it sooner
    signal.setitimer(signal.ITIMER_PROF, min(left, _SPARE_SECONDS) + _SECONDS_EACH + _SECONDS_PER_BYTE * size)
    if sys.platform == "linux":  # macOS does not apply this limit
        memory = _MEMORY + _MEMORY_PER_BYTE * size
        _, hard = resource.getrlimit(resource.RLIMIT_AS)
        resource.setrlimit(resource.RLIMIT_AS, (memory if hard == resource.RLIM_INFINITY else min(memory, hard), hard))


def _reply(template: Template, variables: dict[str, Any], line: bytes) -> object:
    generation = cast("_Generation", template.environment.extensions[_Generation.identifier])
    try:
        text, marked = generation.render(template, variables | json.loads(line))
    except _RejectedError as error:
        return {"rejected": str(error)[:200]}
    except (UndefinedError, TypeError, ValueError, LookupError, AttributeError) as error:
        return {"failed": " ".join(str(error)[:200].split())}
    except RecursionError:
        if line.count(b"{") + line.count(b"[") < _DEEP:  # the template calls itself, and will for each conversation
            raise
        return {"failed": "the conversation is nested too deeply"}
    if len(text) > _SPARE_CHARACTERS + _CHARACTERS_PER_BYTE * len(line):
        raise OverflowError(f"it makes {len(text):,} characters of a conversation of {len(line):,} bytes")
    return {"text": text, "marked": marked}


def _serve(requests: IO[bytes], replies: IO[bytes], *, apart: bool) -> None:
    while _serve_one(requests, replies):
        replies.write(b"\n")
        replies.flush()
        if apart:
            from fedgpt2.system.launch.fork_per_request import serve_apart

            serve_apart(_serve_one, end=b"\n")


def _serve_one(requests: IO[bytes], replies: IO[bytes]) -> bool:
    """Answer the next request; return whether there was one."""
    # A request is read whole before any reply, or both processes might wait for room in their pipes.
    lines = list(takewhile(bytes.strip, requests))
    if lines:
        _answer(json.loads(lines[0]), lines[1:], replies)
    return bool(lines)


def _answer(head: dict[str, Any], lines: list[bytes], replies: IO[bytes]) -> None:
    signal.setitimer(signal.ITIMER_PROF, _SPARE_SECONDS)
    _limit(0)
    template = _compile(head["source"], head["day"])
    written = 0
    for line in lines:
        _limit(len(line))
        written += replies.write(json.dumps(_reply(template, head["variables"], line)).encode() + b"\n")
        if written > _MOST_OUTPUT:
            raise OverflowError("it makes too much text")
    signal.setitimer(signal.ITIMER_PROF, 0)


def _report(kind: type[BaseException], error: BaseException, _traceback: object) -> None:
    """Write the cause of the error that ends this process, in one line."""
    cause = "it needs too much memory" if kind is MemoryError else " ".join(str(error)[:200].split())
    sys.stderr.write(f"{cause or kind.__name__}\n")


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    sys.excepthook = _report
    _serve(sys.stdin.buffer, sys.stdout.buffer, apart="apart" in sys.argv)
