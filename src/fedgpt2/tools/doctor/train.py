"""`fedgpt2 doctor train`: check what `train` needs on this machine, without downloading the model's weights."""

from contextlib import closing
from dataclasses import replace
from functools import partial

from fedgpt2 import event_loop
from fedgpt2.config import Gradient, ValidatorConfig, path_of
from fedgpt2.event_loop import off_loop
from fedgpt2.model.device.memory import has_own_memory
from fedgpt2.reporting.observe.formatting import count
from fedgpt2.run.directory import check_same_run
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.tools.doctor.gradient import check_pretrained
from fedgpt2.tools.doctor.machine import check_device, check_folder
from fedgpt2.tools.doctor.report import Report, run_checks
from fedgpt2.tools.doctor.validator import check_least_rows
from fedgpt2.units import volume
from fedgpt2.validator.machine_requirements import check_direct, check_machine, host_needs
from fedgpt2.validator.settings_check import check_sequence, most_miners
from fedgpt2.validator.sites.estimates import with_pooled_data
from fedgpt2.validator.sites.settings_check import check_kind
from fedgpt2.validator.sites.terms import check_protectable
from fedgpt2.validator.startup import fit_to_data, open_text, resolved


def run_train(config: ValidatorConfig, gradient: Gradient, *, direct: bool, as_json: bool) -> int:
    """Print the findings; return the exit code: 0 if the run can start, else 1.

    `config`: that of the validator which `train` starts. `direct`: whether it trains directly while it is alone.
    """
    checks = partial(_check_train, config, gradient, direct=direct)
    return event_loop.run(lambda stop: run_checks(checks, stop, as_json=as_json))


async def _check_train(typed: ValidatorConfig, gradient: Gradient, report: Report, *, direct: bool) -> None:
    device = await check_device(report, typed.device, typed.run.threads)
    is_usable = await check_folder(report, typed.run.dir, "", "is in use by another run; choose another --run.dir")
    if not (device and is_usable):
        return
    resolving = off_loop(resolved, replace(typed, device=str(device)))
    sized = await report.check("model", resolving, lambda found: found.model.title)
    if sized is None:
        return
    await check_least_rows(report, sized)
    config = await report.check("text", off_loop(_with_data, sized, typed), _describe_data)
    if config is None:
        return
    check = check_direct if direct else partial(check_machine, miners=config.data.sites or most_miners(config))
    if not await report.check("memory and disk", off_loop(check, config, device), str):
        return
    if direct and config.validator.invite and has_own_memory(device):
        await report.check("with friends", off_loop(_with_friends, config), str)
    await check_pretrained(report, config, gradient, device)


def _with_friends(config: ValidatorConfig) -> str:
    gpu, main = host_needs(config)
    return f"the host needs at least {volume(gpu)} on its GPU, and then {volume(main)} of main memory"


def _with_data(config: ValidatorConfig, typed: ValidatorConfig) -> ValidatorConfig:
    """Return the settings with the length of the sequences and of the run; of one without an end, an epoch.

    With sites, the length is that of the host's data alone.
    """
    if config.data.sites:
        check_kind(config)
        check_protectable(config)
        return with_pooled_data(config, typed, hosts_share=1.0)
    check_kind(config)
    with closing(open_text(config)) as corpus:
        check_sequence(config, corpus.manifest)
        check_same_run(config, corpus.manifest, started=has_checkpoint(path_of("--run.dir", config.run.dir)))
        config = fit_to_data(config, typed, corpus)
        return replace(config, tokens=config.tokens or corpus.training_tokens())


def _describe_data(config: ValidatorConfig) -> str:
    others = "; the other sites' data will add to that" if config.data.sites > 1 else ""
    return f"{count(config.tokens)} tokens to train on{others}"
