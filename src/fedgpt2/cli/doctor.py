"""`fedgpt2 doctor`: check the settings of `validator`, `train` or `join`, also against a stored run."""

from dataclasses import replace
from os.path import expanduser
from pathlib import Path

from fedgpt2.api.automatic_export import with_exported_init
from fedgpt2.api.settings import warn
from fedgpt2.api.train import devices_of, programs_of
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.model.device import nvidia
from fedgpt2.protocol.identity.invitation_links import split_link
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.tools.doctor import miner, train, validator
from fedgpt2.tools.settings import DoctorJoinSettings, DoctorTrainSettings, DoctorValidatorSettings
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION


def run(settings: DoctorValidatorSettings) -> int:
    """Print the findings; return the exit code: 0 if the validator can start, else 1."""
    settings = with_exported_init(with_sites(settings), warn)
    folder = Path(expanduser(settings.run.dir))
    with readable(folder, warn, RANKING_CONVERSION) as stored:
        return validator.run(settings, settings.run.dir if stored == folder else str(stored))


def run_train(settings: DoctorTrainSettings) -> int:
    """Do the same for `fedgpt2 train`, on the first of its devices, and say which GPUs it leaves out."""
    settings = with_exported_init(with_sites(settings), warn)
    device = settings.device
    if nvidia.cuda_count() > 1:  # with fewer, the checks of the device and the model say it all
        (device, *_), notices = devices_of(settings)
        for line in notices:
            warn(line)
    device = device.partition(",")[0]
    config, _ = programs_of(replace(settings, device=device), [device])
    with readable(Path(expanduser(settings.run.dir)), warn, RANKING_CONVERSION) as stored:
        config = replace(config, run=replace(config.run, dir=str(stored)))
        is_direct = settings.direct == "on" and not settings.data.sites
        return train.run_train(config, settings.gradient, direct=is_direct, as_json=settings.json)


def run_join(settings: DoctorJoinSettings, link: str = "") -> int:
    """Do the same for `fedgpt2 join`. Without a link, only this machine is checked."""
    if link:
        split_link(link)
    return miner.run(replace(settings, validator=link or settings.validator))
