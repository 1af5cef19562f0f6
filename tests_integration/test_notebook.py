"""The notebook in examples/ runs from the first cell to the last."""

import nbformat
import pytest
from nbclient import NotebookClient
from tests.support.documents import ROOT


@pytest.mark.filterwarnings("default")  # those of jupyter
def test_it_runs():
    notebook = nbformat.read(ROOT / "examples" / "simulation.ipynb", as_version=4)
    NotebookClient(notebook, timeout=300, resources={"metadata": {"path": ROOT}}).execute()
    kinds = {output.output_type for cell in notebook.cells for output in cell.get("outputs", [])}
    assert kinds == {"display_data", "stream"}
