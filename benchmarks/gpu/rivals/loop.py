"""The steps of a rival: mixed precision, clipping and fused AdamW, without waiting for the device."""

import gc
import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file

from benchmarks.gpu.rivals import libraries
from benchmarks.gpu.rivals.batches import (
    Document,
    passes_of,
    read_documents,
    sequences_of,
    targets_in,
    tensors_of,
    tokens_in,
)
from benchmarks.gpu.rivals.gpt2 import GPT2
from benchmarks.gpu.rivals.order import FLAT, PADDED, Order

_TRIAL_LINES = {"conversations": 3000, "text": 200}  # which a trial tokenises


class Loop:
    """A model with its data and optimizer.

    A step is one pass if memory allows. Otherwise its passes are halved, and at last activations are recomputed.
    """

    def __init__(self, order: Order) -> None:
        self.order = order
        self.device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
        has_bf16 = self.device.type == "cpu" or torch.cuda.get_device_capability()[0] >= 8
        self._dtype = torch.bfloat16 if has_bf16 else torch.float16
        self._scaler = torch.amp.GradScaler(self.device.type, enabled=not has_bf16)
        self.most_tokens: float = math.inf if order.model else order.small_pass  # of a pass
        self.recomputes = False

        torch.manual_seed(0)
        if order.model:
            self._load()
        else:
            self._create()

    def _load(self) -> None:
        order = self.order
        data = Path(order.data)
        self.model, tokeniser = libraries.load(order, self.device, self._dtype)
        most = _TRIAL_LINES[data.name] if order.is_trial else None
        self.documents = read_documents(data / "train.jsonl", tokeniser, order.sequence, most)
        self._held_out = read_documents(data / "test.jsonl", tokeniser, order.sequence)
        if len({len(each.tokens) for each in self.documents}) > 1:
            torch.backends.cuda.enable_cudnn_sdp(False)  # it makes a plan for each new shape, which outlasts a step
        self._weights = [each for each in self.model.parameters() if each.requires_grad]
        self._optimizer = torch.optim.AdamW(self._weights, order.rate, weight_decay=0.0, fused=True)

    def _create(self) -> None:
        order = self.order
        self.model = GPT2(*order.gpt2, order.sequence).to(self.device)
        self.model.compile(dynamic=False)
        self.documents, self._held_out = (
            sequences_of(np.fromfile(Path(order.data, name), "<u2"), order.sequence)
            for name in ("train.bin", "test.bin")
        )
        self._weights = list(self.model.parameters())
        groups = [
            {"params": [each for each in self._weights if each.ndim > 1], "weight_decay": 0.1},
            {"params": [each for each in self._weights if each.ndim == 1], "weight_decay": 0.0},
        ]
        self._optimizer = torch.optim.AdamW(groups, order.rate, betas=(0.9, 0.95), fused=True)

    def step(self, documents: list[Document], layout: str, rate: float) -> None:
        """Take one step. Raises torch.OutOfMemoryError if nothing makes it fit."""
        while not self.try_step(documents, layout, rate):
            self._save_memory(documents)

    def try_step(self, documents: list[Document], layout: str, rate: float) -> bool:
        """Take one step; return False, with unchanged weights, if the card's memory does not suffice."""
        try:
            self._accumulate(documents, layout)
        except torch.OutOfMemoryError:
            pass  # the activations are free only after this block
        else:
            self._update(rate)
            return True
        self._optimizer.zero_grad()
        self.free_memory()
        return False

    def held_out_loss(self) -> float:
        """Return the mean loss of the held-out targets, in nats. Nothing is compiled for it."""
        # Liger and Unsloth compute the gradient of their head in the forward pass, so only that is their usual path.
        has_own_kernels = self.order.rival in ("liger", "unsloth")
        by_length = sorted(self._held_out, key=lambda each: len(each.tokens))
        with torch.compiler.set_stance("force_eager"), torch.set_grad_enabled(has_own_kernels):
            parts = passes_of(by_length, min(self.order.small_pass, self.most_tokens))
            total = sum(self._loss(part, PADDED).detach().double() * targets_in(part) for part in parts)
        return float(total) / targets_in(by_length)

    def save(self, folder: Path) -> None:
        """Write the trained weights."""
        if self.order.model:
            self.model.save_pretrained(folder)
        else:
            folder.mkdir()
            save_file(self.model.state_dict(), folder / "model.safetensors")

    def free_memory(self) -> None:
        """Give the card back all that is not in use."""
        gc.collect()
        torch.cuda.empty_cache()

    def _loss(self, documents: Sequence[Document], layout: str) -> torch.Tensor:
        arguments = tensors_of(documents, layout, self.device)
        if layout == FLAT and self.order.rival == "unsloth":  # as its own collator gives them, on the host
            arguments["packed_seq_lengths"] = torch.tensor([len(each.tokens) for each in documents], dtype=torch.int32)
        with torch.autocast(self.device.type, self._dtype):
            return self.model(**arguments).loss

    def _accumulate(self, documents: list[Document], layout: str) -> None:
        passes = passes_of(documents, self.most_tokens)
        for part in passes:
            loss = self._loss(part, layout)
            if len(passes) > 1:
                loss = loss * (targets_in(part) / targets_in(documents))
            self._scaler.scale(loss).backward()

    def _update(self, rate: float) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = rate
        self._scaler.unscale_(self._optimizer)
        torch.nn.utils.clip_grad_norm_(self._weights, 1.0)
        self._scaler.step(self._optimizer)
        self._scaler.update()
        self._optimizer.zero_grad()

    def _save_memory(self, documents: list[Document]) -> None:
        largest = max(passes_of(documents, self.most_tokens), key=tokens_in)
        if len(largest) > 1:
            # a little over half of a step, so that a slightly longer one still has two passes
            self.most_tokens = self.most_tokens / 2 if self.most_tokens < math.inf else 0.55 * tokens_in(largest)
        elif self.order.model and not self.recomputes:
            libraries.recompute_activations(self.order, self.model)
            self.recomputes = True
            self.most_tokens = math.inf
        else:
            raise torch.OutOfMemoryError(f"a single sequence of {tokens_in(largest):,} tokens does not fit")
