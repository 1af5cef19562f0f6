"""Choose the chat template of a new run, or read that of a resumed one. All functions block.

They raise RunDirectoryError, and UsageError for the files of `--model.init`.
"""

import msgspec

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.model.chat.template import PLAIN, ChatTemplate, plain_template
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.settings import begun_run
from fedgpt2.run.tokenizer import stored_tokenizer


def run_template(config: ValidatorConfig) -> ChatTemplate:
    """Return the template with which the run in `--run.dir` began, or that of a new run."""
    if (path := begun_run(config)) is None:
        return new_template(config.model)
    template = read_recipe(path).template or PLAIN
    return template if _has_end(template) else with_end_token(template, stored_tokenizer(path, config.model))


def new_template(model: Model) -> ChatTemplate:
    """Return the template of `model.origin`, or the plain one. Blocking. Raises UsageError."""
    if not model.origin:
        return plain_template()
    from fedgpt2.model.pretrained import initial_model  # imports torch, which `fedgpt2 data` seldom needs

    template = initial_model.initial_template(model) or PLAIN
    if not _has_end(template):
        template = with_end_token(template, initial_model.initial_tokenizer(model))
    return template.marked()


def _has_end(template: ChatTemplate) -> bool:
    return "eos_token" in dict(template.tokens)


def with_end_token(template: ChatTemplate, tokenizer: Tokenizer) -> ChatTemplate:
    """Return a model's template as whole conversations need it; for `PLAIN`, the plain one whose answers end."""
    if _has_end(template):
        return template
    end = tokenizer.decode([tokenizer.end_of_text]).decode(errors="replace")
    if template != PLAIN:  # only config.json names the token, which an answer may need
        return msgspec.structs.replace(template, tokens=(*template.tokens, ("eos_token", end)))
    begin = b"" if tokenizer.begin is None else tokenizer.decode([tokenizer.begin])
    return plain_template(end, begin.decode(errors="replace"))
