"""`fedgpt2 export`: write a run's model as a folder that transformers opens."""

from fedgpt2.api.export import export
from fedgpt2.api.exporting.multimodal_form import misreading, serving_advice
from fedgpt2.api.runs import open_run
from fedgpt2.cli.command_settings import ExportSettings
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.template import typed_variables
from fedgpt2.terminal import escaped


def run(settings: ExportSettings) -> int:
    """Write a folder that transformers opens; return the exit code."""
    if not settings.out:
        raise UsageError("--out is missing: name the folder to write")
    found = export(
        settings.run_dir,
        settings.out,
        round=settings.round or None,
        overwrite=settings.overwrite,
        dtype=settings.dtype,
        adapter=settings.adapter,
        bases=settings.bases,
        form=settings.form,
        chat_template_kwargs=typed_variables(settings.chat_template_kwargs),
    )
    remark = misreading(found.path, "--form text --overwrite")
    if settings.adapter:
        remark = remark or serving_advice(found.path, open_run(found.run))
    source = f"round {found.round} of {found.run}" if found.round else f"the model in {found.run}"
    print(escaped(f"{found.path}: {source}{remark}", keep="\n"))
    return 0
