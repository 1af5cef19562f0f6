"""The Flower app with Opacus. Only the trained factors cross the links, as one array."""

from pathlib import Path

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn

from benchmarks.race.rivals.models import trained_weights
from benchmarks.sites.dp_fedavg import Server, for_training, initial_model, train_round
from benchmarks.sites.fedavg import read_examples
from benchmarks.sites.runs import DP_RECIPES
from benchmarks.sites.splits import SITES

client = ClientApp()
server = ServerApp()


def packed(flat: Tensor) -> ArrayRecord:
    """Return the trained weights as Flower sends them."""
    return ArrayRecord({"flat": flat.detach()})


def unpacked(arrays: ArrayRecord) -> Tensor:
    """Undo `packed`."""
    return arrays.to_torch_state_dict()["flat"]


@client.train()
def train(message: Message, context: Context) -> Message:
    """Train the received adapters on this site's file for one round."""
    recipe = DP_RECIPES[context.run_config["recipe"]]
    model = for_training(initial_model(recipe, context.run_config["seed"]))
    weights = list(trained_weights(model).values())
    nn.utils.vector_to_parameters(unpacked(message.content["arrays"]), weights)
    examples = read_examples(Path(context.node_config["data"]))
    train_round(model, examples, recipe, message.content["config"]["server-round"] - 1, context.run_config["noise"])
    arrays = packed(nn.utils.parameters_to_vector(weights))
    metrics = MetricRecord({"num-examples": len(examples)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


class Strategy(FedAvg):
    """FedAvg with the recipe's step at the server, which never goes on without a site."""

    def __init__(self, stepper: Server) -> None:
        super().__init__(fraction_evaluate=0.0, min_train_nodes=SITES, min_available_nodes=SITES)
        self.stepper = stepper

    def aggregate_train(self, server_round: int, replies: list[Message]) -> tuple[ArrayRecord, MetricRecord]:
        """Return the next weights. Raises RuntimeError unless all sites have sent theirs."""
        if sum(not reply.has_error() for reply in replies) < SITES:
            raise RuntimeError(f"a site has failed in round {server_round}")
        mean, metrics = super().aggregate_train(server_round, replies)
        return packed(self.stepper.step(unpacked(mean), server_round - 1)), metrics


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Lead all rounds, and save the last adapters."""
    recipe = DP_RECIPES[context.run_config["recipe"]]
    model = initial_model(recipe, context.run_config["seed"])
    stepper = Server(model, recipe)
    result = Strategy(stepper).start(grid=grid, initial_arrays=packed(stepper.common), num_rounds=recipe.rounds)
    nn.utils.vector_to_parameters(unpacked(result.arrays), trained_weights(model).values())
    model.save_pretrained(context.run_config["export"], save_embedding_layers=False)
