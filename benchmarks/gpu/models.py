"""Write a Llama with random weights and a tokeniser for chats, as a folder that transformers opens.

Speed and memory depend only on the shapes. The weights are cut from one pool of random numbers, so even the largest
model takes only as long as the disk needs.
"""

import json
import math
import struct
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from benchmarks.gpu.rows import Shape

Tensors: TypeAlias = dict[str, tuple[int, ...]]  # the sizes of each

_SPECIAL = {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>", "pad_token": "<|pad|>"}  # in the order of their ids
_CHATML = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
_CONTEXT = 8192
_POOL = 8_388_593  # values; a prime, so that no row of a matrix repeats another
_DEVIATION = 0.02


def train_tokeniser(texts: Iterable[str], size: int) -> Tokenizer:
    """Return a byte-level BPE with at most `size` tokens, those of ChatML among them."""
    tokeniser = Tokenizer(models.BPE())
    tokeniser.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokeniser.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=size,
        special_tokens=list(_SPECIAL.values()),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokeniser.train_from_iterator(texts, trainer)
    return tokeniser


def chat_text(messages: Iterable[Mapping[str, str]], *, asks: bool = False) -> str:
    """Return what the chat template makes of `messages`. `asks`: whether an answer is begun after them."""
    text = "".join(f"<|im_start|>{each['role']}\n{each['content']}<|im_end|>\n" for each in messages)
    return f"{text}<|im_start|>assistant\n" if asks else text


def write_tokeniser(folder: Path, tokeniser: Tokenizer) -> None:
    """Write the files of the tokeniser, with its chat template."""
    tokeniser.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "model_max_length": _CONTEXT, "chat_template": _CHATML}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | _SPECIAL))


def write_model(folder: Path, shape: Shape) -> None:
    """Write config.json and the weights in bf16, with a file for each layer."""
    groups = list(_tensors(shape))
    files = {f"model-{at:05}-of-{len(groups):05}.safetensors": group for at, group in enumerate(groups, 1)}
    pool = _pool()
    with ThreadPoolExecutor(8) as threads:
        jobs = [threads.submit(_write, folder / file, files[file], pool, seed) for seed, file in enumerate(files)]
    index = {
        "metadata": {"total_size": sum(job.result() for job in jobs)},
        "weight_map": {name: file for file, group in files.items() for name in group},
    }
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    (folder / "config.json").write_text(json.dumps(_config(shape), indent=1))


def _config(shape: Shape) -> dict[str, object]:
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "dtype": "bfloat16",
        "num_hidden_layers": shape.layers,
        "hidden_size": shape.width,
        "intermediate_size": shape.inner,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.key_heads,
        "vocab_size": shape.vocabulary,
        "tie_word_embeddings": shape.is_tied,
        "max_position_embeddings": _CONTEXT,
        "hidden_act": "silu",
        "rms_norm_eps": 1e-5,
        "rope_theta": 100_000.0,
        **{f"{name}_id": at for at, name in enumerate(_SPECIAL)},
    }


def _tensors(shape: Shape) -> Iterator[Tensors]:
    """Yield the tensors of each file."""
    width = shape.width
    keys = width // shape.heads * shape.key_heads
    layer = {
        "input_layernorm": (width,),
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (keys, width),
        "self_attn.v_proj": (keys, width),
        "self_attn.o_proj": (width, width),
        "post_attention_layernorm": (width,),
        "mlp.gate_proj": (shape.inner, width),
        "mlp.up_proj": (shape.inner, width),
        "mlp.down_proj": (width, shape.inner),
    }
    yield {"model.embed_tokens.weight": (shape.vocabulary, width), "model.norm.weight": (width,)}
    if not shape.is_tied:
        yield {"lm_head.weight": (shape.vocabulary, width)}
    for number in range(shape.layers):
        yield {f"model.layers.{number}.{name}.weight": sizes for name, sizes in layer.items()}


def _bf16(values: NDArray[np.float32]) -> NDArray[np.uint16]:
    return (values.view(np.uint32) >> 16).astype("<u2")


@cache
def _pool() -> NDArray[np.uint16]:
    return _bf16(np.random.default_rng(0).standard_normal(_POOL, np.float32) * np.float32(_DEVIATION))


def _write(path: Path, tensors: Tensors, pool: NDArray[np.uint16], seed: int) -> int:
    """Write a safetensors file without holding its tensors in memory, and return their bytes."""
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, sizes in tensors.items():
        start, end = end, end + 2 * math.prod(sizes)
        header[name] = {"dtype": "BF16", "shape": sizes, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)

    position = int(np.random.default_rng(seed).integers(len(pool)))
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        for sizes in tensors.values():
            if len(sizes) == 1:
                file.write(_bf16(np.ones(sizes, np.float32)).data)
                continue
            left = math.prod(sizes)
            while left:
                piece = pool[position : position + left]
                file.write(piece.data)
                left -= len(piece)
                position = (position + len(piece)) % len(pool)
    return end
