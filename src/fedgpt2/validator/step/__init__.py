"""From contributions to new weights: admission, the optimizer step, and the state that it changes.

admission         checks each contribution
update            aggregates the admitted ones, and prepares the step
loss_gate         tests the step on secret text
training_state    the weights and the optimizer, and their checkpoint; `checkpoint_copy` sets one aside on a GPU
weights_snapshot  the weights as miners get them
evaluation        computes losses, gradients and samples
best_weights      keeps the weights with the lowest validation loss, and decides on early stopping
device_needs      the table of the buffers; `device_memory` shares out the rest
"""
