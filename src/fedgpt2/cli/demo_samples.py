"""Show what a run's model has learned: its texts before and after training."""

import torch

from fedgpt2.api.language_model import LanguageModel, model_of
from fedgpt2.api.runs import open_model, open_run
from fedgpt2.api.sample import continuation
from fedgpt2.model.generation import Sampling
from fedgpt2.model.network import build_network, random_weights

_PROMPTS = ("The people of the United States", "I recommend to the Congress", "Our country")


def learned(run_dir: str) -> list[str]:
    """Return the lines with the sample texts. Raises RunDirectoryError if no checkpoint can be read."""
    run, network, _ = open_model(open_run(run_dir))
    trained, untrained = (
        model_of(run, network),
        model_of(run, build_network(run.shape, random_weights(run.shape, run.facts["seed"]))),
    )
    generator = torch.Generator().manual_seed(0)
    lines = ["samples:"]
    for prompt in _PROMPTS:
        lines += [
            f"    {prompt} …",
            f"        before  {_text(untrained, prompt, generator)}",
            f"        after   {_text(trained, prompt, generator)}",
        ]
    return lines


def _text(model: LanguageModel, prompt: str, generator: torch.Generator) -> str:
    """Return a continuation of the prompt in one line, without control characters."""
    pieces = continuation(model, prompt, Sampling(tokens=30, temperature=0.7, top_k=50, generator=generator))
    text = " ".join("".join(pieces).split())
    return "".join(character for character in text if character.isprintable())
