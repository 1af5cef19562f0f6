"""`fedgpt2 join`: work for the run that a link names."""

import sys
from dataclasses import replace

from fedgpt2.api.miner import run_miner
from fedgpt2.cli.join_consent import agreed
from fedgpt2.cli.site_questions import can_ask
from fedgpt2.config import MinerConfig
from fedgpt2.config.programs import JoinConfig
from fedgpt2.errors import UsageError
from fedgpt2.model.device.selection import resolve, why_no_gpu
from fedgpt2.protocol.identity.invitation_links import split_link
from fedgpt2.reporting.observe.log_format import miner_observer_for
from fedgpt2.setting_fields import part_of


def run(config: JoinConfig, link: str = "") -> int:
    """Run a miner until the run ends or it is stopped; return the exit code."""
    link = link or config.validator
    if not link:
        raise UsageError("name the link that the run's operator has sent you: fedgpt2 join LINK")
    split_link(link)
    miner = replace(part_of(config, MinerConfig), validator=link)
    device = resolve(config.device)
    if (own := miner.own_data) and can_ask():
        if (pinned := agreed(miner, own)) is None:
            print("this site has not joined, and has sent nothing of its rows")
            return 0
        miner = pinned
    on_cpu = config.device == "auto" and device.type == "cpu"
    with miner_observer_for(sys.stdout, config.log.format) as shown:
        shown.notice(f"computing on the CPU, because {why_no_gpu()}" if on_cpu else f"computing on {device}")
        run_miner(miner, observer=shown, handle_signals=True)
    return 0
