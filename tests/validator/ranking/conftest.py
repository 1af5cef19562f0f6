import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.ranking.table import Table

EMPTY = {"today": Table(rule=resolve(ValidatorConfig()).ranking), "frozen": Table()}


@pytest.fixture(scope="module", params=EMPTY)
def empty(request):
    """A table without rounds. The helpers go on with today's rule if it has periods, and else with the frozen one."""
    return EMPTY[request.param]
