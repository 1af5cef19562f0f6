"""The steps of a rival: mixed precision, clipping and fused AdamW, without waiting for the device."""

import gc
import math
import random
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file

from benchmarks.gpu.rivals import libraries
from benchmarks.gpu.rivals.batches import (
    Document,
    epochs_of,
    on_device,
    passes_of,
    read_documents,
    sequences_of,
    steps_of,
    targets_in,
    tensors_of,
    tokens_in,
)
from benchmarks.gpu.rivals.gpt2 import GPT2
from benchmarks.gpu.rivals.order import FLAT, PADDED, Order
from benchmarks.gpu.rivals.replay import Inputs, ReplayedPass
from benchmarks.gpu.rivals.static_batches import Packer, PassShape

_TRIAL_LINES = {"conversations": 3000, "text": 200}  # which a trial tokenises


class Loop:
    """A model with its data and optimizer.

    A step is one pass if memory allows. Otherwise its passes are halved, and at last activations are recomputed.
    In pretraining, a pass has the order's `small_pass` at most.
    """

    def __init__(self, order: Order) -> None:
        self.order = order
        self.device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
        has_bf16 = self.device.type == "cpu" or torch.cuda.get_device_capability()[0] >= 8
        self._dtype = torch.bfloat16 if has_bf16 else torch.float16
        self._scaler = torch.amp.GradScaler(self.device.type, enabled=not has_bf16)
        self.most_tokens: float = math.inf  # of a pass
        self.recomputes = False
        self._shape: PassShape | None = None  # of all passes, if the model is compiled for one
        has_graphs = order.rival == "graphed" and self.device.type == "cuda"
        self.replay = ReplayedPass(self._add_gradient) if has_graphs else None

        torch.manual_seed(0)
        if order.model:
            self._load()
        else:
            self._create()
        self._longest = max(len(each.tokens) for each in self.documents)
        if self.replay:  # a graph keeps their addresses
            for weight in self._weights:
                weight.grad = torch.zeros_like(weight)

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

    def steps(self, sizes: Sequence[int], layout: str) -> Iterator[list[Document]]:
        """Choose the passes for steps with about these `sizes`, and yield the documents of each step.

        With static shapes, a pass is as large as the largest step, and the steps are rounded to whole passes with the
        same sum. So small steps are joined.
        """
        order = self.order
        if not order.is_static:
            self.most_tokens = math.inf
            yield from steps_of(self.documents, sizes, layout)
            return

        self._fit_passes(layout, max(sizes) if order.model else min(max(sizes), order.small_pass))
        packer = Packer(epochs_of(self.documents, random.Random(0)))  # noqa: S311  (an order, not a secret)
        owed = 0
        for size in sizes:
            owed += size
            step: list[Document] = []
            while owed >= self._shape.tokens / 2:  # a lack of memory may have changed the shape
                part = packer.draw(self._shape)
                owed -= tokens_in(part)
                step += part
            if step:
                yield step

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
        self._clear_gradients()
        self.free_memory()
        return False

    def held_out_loss(self) -> float:
        """Return the mean loss of the held-out targets, in nats. Nothing is compiled for it."""
        # Liger and Unsloth compute the gradient of their head in the forward pass, so only that is their usual path.
        has_own_kernels = self.order.rival in ("liger", "unsloth")
        by_length = sorted(self._held_out, key=lambda each: len(each.tokens))
        with torch.compiler.set_stance("force_eager"), torch.set_grad_enabled(has_own_kernels):
            parts = passes_of(by_length, min(self.order.small_pass, self.most_tokens))
            total = sum(self._loss(self._inputs(part, PADDED)).detach().double() * targets_in(part) for part in parts)
        return float(total) / targets_in(by_length)

    def save(self, folder: Path) -> None:
        """Write the trained weights."""
        if self.order.model:
            self.model.save_pretrained(folder)
        else:
            folder.mkdir()
            save_file(self.model.state_dict(), folder / "model.safetensors")

    def free_memory(self) -> None:
        """Give the card back all that is not in use, and the memory of a graph."""
        if self.replay:
            self.replay.forget()
        gc.collect()
        torch.cuda.empty_cache()

    def _fit_passes(self, layout: str, tokens: float) -> None:
        self._shape = PassShape.fitting(self.documents, layout, tokens)
        self.most_tokens = self._shape.tokens
        if self.replay:
            self.replay.forget()

    def _inputs(self, documents: Sequence[Document], layout: str) -> Inputs:
        inputs = tensors_of(documents, layout, self.device)
        if layout == FLAT and self.order.rival == "unsloth":  # as its own collator gives them, on the host
            del inputs["cu_seq_lens_q"]
            inputs["packed_seq_lengths"] = torch.tensor([len(each.tokens) for each in documents], dtype=torch.int32)
        return inputs

    def _loss(self, inputs: Inputs) -> torch.Tensor:
        longest = {"max_length_q": self._longest} if "cu_seq_lens_q" in inputs else {}
        with torch.autocast(self.device.type, self._dtype):
            return self.model(**inputs, **longest).loss

    def _accumulate(self, documents: list[Document], layout: str) -> None:
        shape = self._shape
        passes = shape.passes_of(documents) if shape else passes_of(documents, self.most_tokens)
        for part in passes:
            inputs = shape.tensors_of(part, self.device) if shape else self._inputs(part, layout)
            share = targets_in(part) / targets_in(documents)
            if self.replay:
                self.replay({**inputs, **on_device({"share": torch.tensor(share)}, self.device)})
            else:
                loss = self._loss(inputs)
                self._scaler.scale(loss * share if len(passes) > 1 else loss).backward()

    def _add_gradient(self, inputs: Inputs) -> None:
        """Compute a pass for a graph. `backward` would add to each gradient with a kernel of its own."""
        loss = self._loss({name: tensor for name, tensor in inputs.items() if name != "share"})
        gradients = torch.autograd.grad(self._scaler.scale(loss * inputs["share"]), self._weights)
        torch._foreach_add_([each.grad for each in self._weights], gradients)

    def _update(self, rate: float) -> None:
        for group in self._optimizer.param_groups:
            group["lr"] = rate
        self._scaler.unscale_(self._optimizer)
        torch.nn.utils.clip_grad_norm_(self._weights, 1.0)
        self._scaler.step(self._optimizer)
        self._scaler.update()
        self._clear_gradients()

    def _clear_gradients(self) -> None:
        self._optimizer.zero_grad(set_to_none=not self.replay)

    def _save_memory(self, documents: list[Document]) -> None:
        shape = self._shape
        largest = max(passes_of(documents, self.most_tokens), key=tokens_in)
        if shape and PassShape.fitting(self.documents, shape.layout, shape.tokens / 2).tokens < shape.tokens:
            self._fit_passes(shape.layout, shape.tokens / 2)
        elif not shape and len(largest) > 1:
            # a little over half of a step, so that a slightly longer one still has two passes
            self.most_tokens = self.most_tokens / 2 if self.most_tokens < math.inf else 0.55 * tokens_in(largest)
        elif self.order.model and not self.recomputes:
            libraries.recompute_activations(self.order, self.model)
            self.recomputes = True
            self.most_tokens = math.inf
            if shape:
                self._fit_passes(shape.layout, tokens_in(documents))
        else:
            raise torch.OutOfMemoryError(f"a single sequence of {tokens_in(largest):,} tokens does not fit")
