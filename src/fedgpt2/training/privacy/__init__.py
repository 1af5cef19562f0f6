"""Differential privacy for a site. docs/privacy.md states the guarantee, and spec/privacy.md proves it.

The core, which imports neither readers nor screens:

    mechanism         makes the only bytes that depend on a site's units
    clipping          adds up the gradients of units, each with a bounded norm
    row_gradients     the gradient of each row by itself
    isolation         computes many rows at once, so that none changes a bit of another
    sizes             what a unit adds to the noised sizes
    noise             the noise of a step, and what it costs
    masks             hides the answers of sites that share their noise, all but their sum
    accounting        converts between ε and the Gaussian μ
    account           what each data set has spent, and what each run has answered

Outside ε, or without any protected row:

    clock             lets an answer leave only at a deadline
    pace              finds that deadline, from noised sizes and made-up rows
    pass_sizes        how many rows a pass has, and how they are padded
    held_out_loss     the loss that a site measures for its owner
    hyperparameters   the host's choice of the length, the learning rate and the shape of the noise
    assumption        words what the ε of shared noise rests on, and the rows that sites need
    second_factors    puts an answer's values among the model's tensors
    masked_sum        the host's grid for masked answers, and its check of their sum
    adapter_init      fits the adapters' frozen half to public text
"""
