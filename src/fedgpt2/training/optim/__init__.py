"""Update rules, and the optimizers that apply them.

optimizers                  the rules by name: Muon, AdamW and SGD
flat_optimizer              clip a gradient, and apply a rule to weights in one flat buffer
step_queue                  launch such steps on a GPU without waiting for it
server_optimizer            the validator's optimizer, whose steps can be previewed
weight_average              the validator's running average of the weights
diloco                      Streaming DiLoCo: a miner's own weights, and the outer step
streaming_hyperparameters   its rates and momenta
"""
