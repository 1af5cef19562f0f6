"""A miner that writes its state for local steps before each answer, so that it is on disk whenever a kill comes."""

from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.miner import program


def main(argv):
    program.WriteBudget = lambda _began: None
    return fedgpt2(argv)
