"""Get the base of a leader's LoRA run, by the same rules as a miner."""

from dataclasses import replace

import torch

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.errors import BaseModelError, PeerError, SetupError
from fedgpt2.event_loop import Stop, Stopped, off_loop
from fedgpt2.model.device.memory import total_memory
from fedgpt2.model.pretrained.bases.fetching import BaseFetch, check_consent, size_limit
from fedgpt2.protocol.base_model import BaseRef
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.waiting import announced
from fedgpt2.validator.followers.client import Leader
from fedgpt2.validator.machine_requirements import check_model


async def fetch_leaders_base(
    config: ValidatorConfig, own_init: str, leader: Leader, device: torch.device, stop: Stop, observer: Observer
) -> BaseRef:
    """Fetch the base of `config`, the leader's settings. Raises SetupError, of which the leader is told too.

    The operator's own `--model.init`, `own_init`, counts as consent, and so does the run that it has here.
    """
    check_consent(config.base)
    own_run = str(path_of("--run.dir", config.run.dir).absolute())
    consent = replace(config.base, allow=(own_run, own_init, *config.base.allow))
    try:
        await off_loop(check_model, config, device)
        offer = await leader.base()
        if offer.model != config.model.shape:
            raise BaseModelError("the leader offers another one than its settings name")
        fetch = BaseFetch(offer, leader.hotkey, consent, observer.notice)
        async with announced("fetching the base model", observer.waiting) as show:

            def progress(share: float) -> None:
                if stop.is_set():
                    raise Stopped
                show(share)

            limit = size_limit(consent, await off_loop(total_memory, device))
            have = await off_loop(fetch.begin, limit, progress)
            if have is None:
                return offer.base
            while have < offer.base.length:
                have = await off_loop(fetch.receive, have, await leader.base_piece(have))
                show(have / offer.base.length)
            await off_loop(fetch.finish)
    except (SetupError, PeerError) as error:
        await leader.report_base(str(error))
        raise SetupError(f"cannot use the leader's base model: {error}") from error
    return offer.base
