"""docs/protocol.md and spec/ say what the code does: every message, field, type, default, route, reason and limit."""

import hashlib
import json
import lzma
import re
from pathlib import Path

import msgspec
import pytest
import torch
from msgspec import inspect

from fedgpt2 import config
from fedgpt2.data.formats import running_text
from fedgpt2.data.manifest import MANIFEST_BYTES
from fedgpt2.errors import Culprit, ProtocolError, Reason
from fedgpt2.miner.axon import Axon
from fedgpt2.network.link.http_bodies import http_status
from fedgpt2.protocol import base_model, messages, news, sites
from fedgpt2.protocol.step_log import STATE, STATE_PIECE_BYTES
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.types import Adapters, ModelShape
from fedgpt2.validator.audit.open_checks import DEADLINE

ROOT = Path(__file__).parents[2]
OPTIONAL = ("connections", "weights", "adapters", "streaming", "checks", "sites")
PAGES = [ROOT / "docs" / "protocol.md", *(ROOT / "spec" / f"{name}.md" for name in OPTIONAL)]
TEXT = "".join(page.read_text(encoding="utf-8") for page in PAGES)
STRUCTS = [
    value
    for value in (vars(messages) | vars(news) | vars(base_model) | vars(sites)).values()
    if isinstance(value, type) and issubclass(value, messages.Message) and value is not messages.Message
]
PARTS = [ModelShape, Adapters, sites.SiteRequest, sites.Terms, sites.Offer, sites.Schedule]


def section(title: str) -> str:
    """Text under a heading, up to the next one of any level."""
    found = re.search(rf"^#+ {re.escape(title)}\n(.*?)(?=^#+ |\Z)", TEXT, re.MULTILINE | re.DOTALL)
    assert found, f"no section {title!r}"
    return found[1]


def table(text: str) -> list[list[str]]:
    """Cells of the rows of the tables in a text, headings left out."""
    lines = [line.strip().strip("|") for line in text.splitlines() if line.strip().startswith("|")]
    rows = [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)] for line in lines]
    rules = {i for i, row in enumerate(rows) if all(re.fullmatch(":?-+:?", cell) for cell in row)}
    return [row for i, row in enumerate(rows) if i not in rules and i + 1 not in rules]


def described(type_: inspect.Type) -> str:
    """How the document writes a type."""
    match type_:
        case inspect.UnionType(types=types):
            names = [described(part) for part in types if not isinstance(part, inspect.NoneType)]
            return f"{' or '.join(names)} or null"
        case inspect.LiteralType(values=values):
            return "word" if isinstance(values[0], str) else "integer"
        case inspect.VarTupleType(item_type=item, min_length=least, max_length=most):
            if least and least == most:
                return f"list of {least} {described(item)}"
            many = f"of {least} to {most}" if least else f"of at most {most}" if most else "of"
            return f"list {many} {described(item)}"
        case inspect.StructType(cls=cls) | inspect.DataclassType(cls=cls) | inspect.EnumType(cls=cls):
            return cls.__name__
        case inspect.TupleType(item_types=items):
            return f"[{', '.join(map(described, items))}]"
        case inspect.DictType():
            return "object"
    return _described_value(type_)


def _described_value(type_: inspect.Type) -> str:
    match type_:
        case inspect.StrType(pattern=str(pattern)) if "[0-9a-f]" in pattern:
            return "hex" + "".join(re.findall(r"\{(\d+)\}", pattern))
        case inspect.StrType(min_length=1, max_length=128):
            return "word"
        case inspect.StrType(max_length=500):
            return "line"
        case inspect.StrType():
            return "text"
        case inspect.NamedTupleType(fields=fields):
            (kind,) = {_described_number(field.type) for field in fields}
            return f"list of {len(fields)} {kind}"
        case inspect.BoolType():
            return "boolean"
    return _described_number(type_)


def _described_number(type_: inspect.Type) -> str:
    match type_:
        case inspect.IntType(ge=least, le=most) if most == 2**53 - 1:
            return f"natural ≥ {least if least < 1 << 20 else f'{least >> 20} MiB'}" if least else "natural"
        case inspect.IntType():
            return "integer"
        case inspect.FloatType(gt=0):
            return "number > 0"
        case inspect.FloatType(ge=0, le=1):
            return "share"
        case inspect.FloatType():
            return "number"
    raise AssertionError(f"no word for {type_}")


def default(field: inspect.Field) -> str:
    if field.required:
        return ""
    if field.default is msgspec.NODEFAULT:
        return " = absent"
    return f" = {field.default:g}" if isinstance(field.default, float) else f" = {json.dumps(field.default)}"


def stated_fields(text: str) -> dict[str, str]:
    """The fields of a list such as "- `a`, `b` (type = default), `c` (type): meaning", each with its parentheses."""
    heads = (line.partition("): ")[0] + ")" for line in text.splitlines() if line.startswith("- `"))
    groups = (group for head in heads for group in re.findall(r"((?:`\w+`,? )+)\(([^)]*)\)", head))
    return {name: type_ for names, type_ in groups for name in re.findall(r"\w+", names)}


@pytest.mark.parametrize("cls", [*STRUCTS, *PARTS], ids=lambda cls: cls.__name__)
def test_protocol_document_states_every_field(cls: type) -> None:
    text, fields = section(cls.__name__), inspect.type_info(cls).fields
    common = stated_fields(section("Messages")) if "The common fields" in text else {}
    assert common | stated_fields(text) == {field.name: described(field.type) + default(field) for field in fields}
    for field in fields:
        assert all(f"`{value}`" in text for value in getattr(field.type, "values", ()))


def test_protocol_document_names_no_message_that_is_none() -> None:
    titles = re.findall(r"^### (\S+)$", TEXT, re.MULTILINE)
    assert set(titles) == {cls.__name__ for cls in (*STRUCTS, *PARTS)}


def test_protocol_document_states_every_reason_with_its_status_and_culprit() -> None:
    reasons = section("Reasons")
    statuses = {name: int(status) for status, names in table(reasons) for name in re.findall(r"`(\w+)`", names)}
    assert statuses == {reason.value: http_status(reason) for reason in Reason if http_status(reason) != 400}
    blamed = re.findall(r"`(\w+)`", reasons.partition("The validator's fault")[2].partition("\n\n")[0])
    assert set(blamed) == {reason.value for reason in Reason if reason.culprit is Culprit.VALIDATOR}
    rules = TEXT.replace(reasons, "")
    assert [reason for reason in Reason if f"`{reason.value}`" not in rules] == []
    assert all(f"`{culprit.value}`" in section("Receipt") for culprit in Culprit)


def test_protocol_document_states_how_a_caller_announces_ext() -> None:
    assert f"`{messages.READS_EXT}`" in section("How the protocol grows")


def test_protocol_document_lists_every_route() -> None:
    axon = Axon(*[None] * 4, print)  # type: ignore[arg-type]
    served = {
        f"{route.method} {route.resource.canonical}"
        for route in axon.app().router.routes()
        if route.resource is not None and route.method != "HEAD"
    }
    stated = {re.sub(r"\?.*", "", row[0].strip("`")) for row in table(section("Routes"))}
    assert stated == served


def test_protocol_document_lists_every_codec() -> None:
    first = table(section("Codecs").partition("The `U8` codecs")[0])
    rows = {name.strip("`"): row[1].strip("`") for row in first for name in row[0].split()}
    roles = {"weights": "state", "answers": "gradient", "updates": "update"}
    for names, _, uses, _ in first:
        for name in names.split():
            assert {roles[use] for use in uses.split(", ")} == codec.CODECS[name.strip("`")].roles
    bodies = {name: codec.CODECS[name].encode({"a": (1,)}, torch.ones(1)) for name in codec.CODECS.names}
    assert rows == {name: json.loads(body.header[PREFIX:]).popitem()[1]["dtype"] for name, body in bodies.items()}


def test_protocol_document_states_every_tensor() -> None:
    sizes = {"V": 50257, "P": 5, "c": 2, "3c": 6, "4c": 8}
    stated = {
        f"{name.strip('`').replace('{l}', '0')}.{part}": tuple(sizes[size] for size in shape.split(", "))
        for names, *shapes in table(section("Model"))
        for name in names.split()
        for part, shape in zip(("weight", "bias"), shapes, strict=True)
        if shape != "none"
    }
    assert stated == ModelShape(n_layer=1, n_head=1, n_embd=2, block_size=5).schema()


def test_protocol_document_states_the_limits() -> None:
    stated = {row[0]: row[1] for row in table(section("Times and caps"))}
    limits = config.Limits()
    assert f"2 ≤ N ≤ {limits.header_bytes >> 20} MiB" in section("Bodies of tensors")
    assert stated["message"].startswith(f"{limits.message_bytes >> 20} MiB")
    assert f"2 bytes to {MANIFEST_BYTES >> 20} MiB" in section("Rules of an order")
    assert stated["gradient norm"] == f"{limits.gradient_norm:g}"
    assert stated["request with messages"].startswith(f"{limits.request_seconds:g} s")
    assert stated["transfer without progress"].startswith(f"{limits.progress_seconds:g} s")
    assert stated["model"].startswith(f"{config.MinerLimits().model_parameters:,} parameters")


@pytest.mark.parametrize(
    "name",
    [
        "protocol",
        "miner",
        "pages",
        "requests",
        "manifest",
        "assignment",
        "row_groups",
        "heldout",
        "scheme2",
        "tokenizer",
        "state",
        "step_log",
        "exact_checks",
    ],
)
def test_every_key_of_the_vectors_is_described(name: str) -> None:
    folder = ROOT / "tests" / "golden"
    text = (folder / "README.md").read_text(encoding="utf-8")
    keys = json.loads((folder / f"{name}.json").read_text(encoding="utf-8"))
    assert [key for key in (f"{name}.json", *keys) if f"`{key}`" not in text] == []


def test_protocol_document_states_the_header_of_a_state_and_the_size_of_its_pieces() -> None:
    vector = json.loads((ROOT / "tests" / "golden" / "state.json").read_text(encoding="utf-8"))
    assert f"    {vector['header'][PREFIX:].rstrip()}\n" in section("The state of a step")
    assert f"`{STATE.name}`" in section("The state of a step")
    assert f"at most {STATE_PIECE_BYTES >> 10} KiB" in section("Keeping and uploading states")
    assert f"missing after {DEADLINE} rounds" in section("Times and caps")


def test_data_document_names_what_to_fetch() -> None:
    data = (ROOT / "docs" / "data-scheme.md").read_text(encoding="utf-8")
    corpus = lzma.decompress((ROOT / "src/fedgpt2/data/assets/sotu.xz").read_bytes())
    assert hashlib.sha256(corpus).hexdigest() in data
    assert "src/fedgpt2/data/assets/sotu.xz" in data
    assert "src/fedgpt2/data/assets/vocab.bpe.gz" in data


def test_data_document_states_the_patterns_that_divide_text() -> None:
    data = (ROOT / "spec" / "data.md").read_text(encoding="utf-8")
    stated = re.sub(r"\s+", "", data[data.index("blank line   ") : data.index("## Row groups")])
    for pattern in running_text._BREAKS:
        assert re.sub(r'\s+|\\(?=")', "", pattern.pattern.decode()) in stated


@pytest.mark.parametrize("value", ["a" * 64 + "\n", "A" * 64, "a" * 63, "a" * 65, "٣" * 64])
def test_a_digest_is_exactly_64_hex_characters(value: str) -> None:
    message = {"digest": value, "have": 0}
    with pytest.raises(ProtocolError):
        messages.decode(msgspec.json.encode(message), messages.Lack)
