"""Add stubs of the former module paths to the wheel, for type checkers. pyproject.toml has everything else."""

import runpy
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildWithStubs(build_py):
    """Copy the package, and write the stubs of `compat/moved.py` into the copy."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        moved = runpy.run_path("src/fedgpt2/compat/moved.py")
        for path, text in moved["stubs"]().items():
            file = Path(self.build_lib, path)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text, encoding="utf-8")


setup(cmdclass={"build_py": BuildWithStubs})
