"""The Flower app: its FedAvg on the adapters, weighted by the sites' rows."""

from pathlib import Path

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from peft import get_peft_model_state_dict, set_peft_model_state_dict
from torch import nn

from benchmarks.sites.fedavg import initial_model, read_examples, train_round
from benchmarks.sites.runs import ROUNDS
from benchmarks.sites.splits import SITES

client = ClientApp()
server = ServerApp()


def adapters_of(model: nn.Module) -> ArrayRecord:
    """Return the weights that cross the links."""
    return ArrayRecord(get_peft_model_state_dict(model, save_embedding_layers=False))


@client.train()
def train(message: Message, context: Context) -> Message:
    """Train the received adapters on this site's file for one round."""
    seed = context.run_config["seed"]
    model = initial_model(seed)
    set_peft_model_state_dict(model, message.content["arrays"].to_torch_state_dict())
    examples = read_examples(Path(context.node_config["data"]))
    round_ = message.content["config"]["server-round"] - 1
    train_round(model, examples, context.run_config["recipe"], round_, seed)
    metrics = MetricRecord({"num-examples": len(examples)})
    return Message(RecordDict({"arrays": adapters_of(model), "metrics": metrics}), reply_to=message)


class CompleteFedAvg(FedAvg):
    """FedAvg goes on without a site that has failed, which would make its score too low."""

    def aggregate_train(self, server_round: int, replies: list[Message]) -> tuple[ArrayRecord, MetricRecord]:
        """Average the adapters. Raises RuntimeError unless all sites have sent theirs."""
        if sum(not reply.has_error() for reply in replies) < SITES:
            raise RuntimeError(f"a site has failed in round {server_round}")
        return super().aggregate_train(server_round, replies)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Lead all rounds, and save the last adapters."""
    model = initial_model(context.run_config["seed"])
    strategy = CompleteFedAvg(fraction_evaluate=0.0, min_train_nodes=SITES, min_available_nodes=SITES)
    result = strategy.start(grid=grid, initial_arrays=adapters_of(model), num_rounds=ROUNDS)
    set_peft_model_state_dict(model, result.arrays.to_torch_state_dict())
    model.save_pretrained(context.run_config["export"], save_embedding_layers=False)
