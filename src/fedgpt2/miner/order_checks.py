"""Check an order before anything is stored or allocated for it. No I/O.

An order is a validator's request for a gradient. What it refers to arrives later: `miner.corpus` checks the manifest,
which describes the text, and `state` checks the weights.
"""

from dataclasses import dataclass
from math import isfinite

from msgspec import UNSET

from fedgpt2.config import MinerLimits
from fedgpt2.data.manifest import MANIFEST_BYTES
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order, check_algorithm
from fedgpt2.training.codec import Codec
from fedgpt2.training.memory_table import card_buffers, miner_buffers, on_device, on_host
from fedgpt2.types import ARCHITECTURES, MOST_LAYERS, MOST_WIDTH, Hotkey, ModelShape, Schema, WorkId

_MOST_SEQUENCES = 1 << 20  # of an order


@dataclass(frozen=True)
class Plan:
    """A checked order, with its id and the model's schema (names and shapes of the tensors)."""

    order: Order
    work_id: WorkId
    schema: Schema

    @property
    def manifest(self) -> BlobRef:
        """Reference to the blob that holds the manifest, which describes the text."""
        assignment = self.order.assignment
        return BlobRef(digest=assignment.manifest, length=assignment.manifest_length, codec=MANIFEST_CODEC)

    @property
    def documents(self) -> tuple[BlobRef, ...]:
        """References to the manifest, and to the tokeniser unless it is GPT-2's."""
        return tuple(filter(None, (self.manifest, self.order.tokenizer)))


def check_order(
    order: Order,
    work_id: WorkId,
    *,
    me: Hotkey,
    limits: MinerLimits,
    memory: int,
    only: ModelShape | None = None,
    has_card: bool = False,
) -> Plan:
    """Check that an order is for `me`, well-formed and within the limits of this machine; returns the plan for it.

    `memory`: that of this machine, in bytes; `only`: the one model size that the miner accepts, None for any;
    `has_card`: whether its device has further memory. Raises Refused: wrong_receiver, unsupported_strategy,
    unsupported_model, unsupported_codec, wrong_state, wrong_assignment, bad_message or too_large.
    """
    if order.receiver != me:
        raise Refused(Reason.WRONG_RECEIVER, f"the order is for {order.receiver[:60]}")
    check_algorithm(order)
    if not isfinite(order.budget_seconds):
        raise Refused(Reason.BAD_MESSAGE, "budget_seconds is not finite")
    _ = order.term  # raises if it is malformed
    _check_documents(order)
    check_shape(order.model, limits, only)
    schema = order.model.schema()
    _check_state(order, schema, limits)
    _check_memory(order, schema, memory, has_card=has_card)
    if order.is_question:  # it assigns no sequences, and its answer has no codec
        return Plan(order, work_id, schema)
    for part in order.parts:
        _check_assignment(part)
        log_request(part)
    answer_codec(order, schema)
    return Plan(order, work_id, schema)


def architectures() -> list[str]:
    """Return the names of the architectures that this machine can build."""
    return [name for name in ARCHITECTURES.names if ARCHITECTURES[name].available()]


def largest_model(limits: MinerLimits, memory: int, only: ModelShape | None) -> int:
    """Return how many parameters a model may have for `check_order` to accept it; arguments as there."""
    parameter_bytes = on_device(miner_buffers({"parameter": (1,)}))
    most = min(limits.model_parameters, memory // parameter_bytes)
    return most if only is None else min(most, only.spec().parameters)


def state_codec(ref: BlobRef) -> Codec:
    """Return the codec of a blob with complete weights or an update. Raises Refused(unsupported_codec)."""
    return codec.get(ref.codec, "state" if ref.base is None else "update")


def answer_codec(order: Order, schema: Schema) -> Codec:
    """Return the first supported codec of `order.answer_codecs` whose output fits into `order.caps.answer_bytes`.

    Raises Refused: unsupported_codec or too_large.
    """
    known = filter(None, map(codec.find, order.answer_codecs))
    candidates = [codec.get(each.name, "gradient") for each in known if "gradient" in each.roles]
    if not candidates:
        supported = ", ".join(codec.names("gradient"))
        raise Refused(Reason.UNSUPPORTED_CODEC, f"no supported answer codec; supported: {supported}")
    for candidate in candidates:
        if candidate.longest_body(schema) <= order.caps.answer_bytes:
            return candidate
    raise Refused(Reason.TOO_LARGE, f"no answer fits into caps.answer_bytes {order.caps.answer_bytes}")


def _check_documents(order: Order) -> None:
    length = order.assignment.manifest_length
    if not 2 <= length <= MANIFEST_BYTES:
        raise Refused(Reason.TOO_LARGE, f"manifest of {length} bytes, at most {MANIFEST_BYTES}")
    own = order.tokenizer
    if own is None and order.model.vocab_size < GPT2_TOKENIZER.size:
        raise Refused(Reason.BAD_MESSAGE, "vocab_size is too small")
    if own is not None and not 2 <= own.length <= MOST_BYTES:
        raise Refused(Reason.TOO_LARGE, f"tokeniser of {own.length} bytes, at most {MOST_BYTES}")


def check_shape(shape: ModelShape, limits: MinerLimits, only: ModelShape | None) -> None:
    """Check the model's sizes. Call it before the schema is built, which could be huge with too many layers."""
    least = {"n_layer": 1, "n_head": 1, "n_embd": 1, "block_size": 1, "vocab_size": 1}
    small = [name for name, bound in least.items() if getattr(shape, name) < bound]
    if small or shape.n_embd % shape.n_head:
        raise Refused(Reason.BAD_MESSAGE, f"{small[0]} is too small" if small else "n_head does not divide n_embd")
    for name in least:
        most = MOST_LAYERS if name == "n_layer" else MOST_WIDTH
        if getattr(shape, name) > most:
            raise _unsupported(f"{name} {getattr(shape, name)} is more than {most}")
    if shape.architecture is not UNSET and shape.architecture not in architectures():
        raise _unknown(shape.architecture)
    if shape.lora and shape.lora.architecture not in architectures():
        raise _unknown(shape.lora.architecture)
    try:
        parameters = shape.spec().parameters
    except UsageError as error:
        raise _unsupported(str(error), PublicDetail.CANNOT_BUILD) from error
    if parameters > limits.model_parameters:
        raise _unsupported(f"{parameters} parameters, --limits.model_parameters is {limits.model_parameters}")
    if only is not None and shape != only:
        raise _unsupported(f"a model of {parameters} parameters, --model.preset has {only.spec().parameters}")


def _check_memory(order: Order, schema: Schema, memory: int, *, has_card: bool) -> None:
    """Check that the buffers for an order fit into memory. fp32 weights are received in place, without a buffer."""
    algorithm = algorithm_of_order(order)
    encoded = sum(ref.length for ref in order.state if not codec.traits(ref.codec).raw)
    if has_card:
        buffers = card_buffers(order.model, algorithm)
        needed = on_host(buffers) - buffers["encoded"].size + encoded
    else:
        needed = on_device(miner_buffers(schema, algorithm)) + encoded
    if needed > memory:
        detail = f"{needed} bytes for weights and gradient, this machine has {memory}"
        raise _unsupported(detail, PublicDetail.MODEL_TOO_LARGE)


def _check_state(order: Order, schema: Schema, limits: MinerLimits) -> None:
    """Check that `order.state` has the complete weights once, and that schema and codec allow all lengths."""
    if [ref.base for ref in order.state].count(None) != 1:
        raise Refused(Reason.UNSUPPORTED_CODEC, "the state must have the complete weights exactly once")
    for ref in order.state:
        least, most = state_codec(ref).size_bounds(schema)
        if not least + PREFIX + 2 <= ref.length <= most + PREFIX + limits.header_bytes:
            raise Refused(Reason.WRONG_STATE, f"{ref.length} bytes cannot be this model in {ref.codec}")


def _check_assignment(order: Order) -> None:
    assignment = order.assignment
    if len(assignment.pages) != len(assignment.windows) or not order.n_windows:
        raise Refused(Reason.WRONG_ASSIGNMENT, "needs one row of windows per page, and at least one window")
    if any(len(set(row)) != len(row) for row in (assignment.pages, *assignment.windows)):
        raise Refused(Reason.WRONG_ASSIGNMENT, "a page or a window is named twice")
    if assignment.sequences and (assignment.pages or any(each.start >= each.stop for each in assignment.sequences)):
        raise Refused(Reason.WRONG_ASSIGNMENT, "sequences need ranges that are not empty, and no pages beside them")
    if assignment.sequences and order.n_windows > _MOST_SEQUENCES:
        raise Refused(Reason.TOO_LARGE, f"{order.n_windows} sequences, at most {_MOST_SEQUENCES}")
    pages = order.pages
    if pages and (len(pages) != len(assignment.pieces) or any(ref.length % 2 for ref in pages)):
        raise Refused(Reason.WRONG_ASSIGNMENT, "ext.pages needs one blob of whole tokens per page")


def _unsupported(detail: str, public: PublicDetail | None = None) -> Refused:
    return Refused(Reason.UNSUPPORTED_MODEL, detail, public=public)


def _unknown(architecture: str) -> Refused:
    detail = f"architecture {architecture[:40]!r}; known: {', '.join(architectures())}"
    return _unsupported(detail, PublicDetail.CANNOT_BUILD)
