"""`fedgpt2 doctor validator`: check a validator's settings, also against a run of an earlier version."""

from os.path import expanduser
from pathlib import Path

from fedgpt2.api.run_export import with_exported_init
from fedgpt2.api.settings import warn
from fedgpt2.compat.runs import readable
from fedgpt2.doctor import validator
from fedgpt2.doctor.settings import DoctorValidatorSettings

__all__ = ["run"]


def run(settings: DoctorValidatorSettings) -> int:
    """Print the findings; return the exit code: 0 if the validator can start, else 1."""
    settings = with_exported_init(settings, warn)
    folder = Path(expanduser(settings.run.dir))
    with readable(folder, warn) as stored:
        return validator.run(settings, settings.run.dir if stored == folder else str(stored))
