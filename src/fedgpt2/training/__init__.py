"""The arithmetic of training: gradients, optimizers, codecs, versions of the weights, and the algorithms."""
