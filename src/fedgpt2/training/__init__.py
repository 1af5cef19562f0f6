"""The arithmetic of training.

gradient                 compute the gradient of a batch
optim                    apply it: update rules, optimizers and DiLoCo's outer step
algorithms               what a miner computes in a round, and how the validator steps with it
codec                    encode weights, updates and gradients as bytes
weights                  the versions of the weights at the validator, and a miner's copy
privacy                  clipping and noise for protected sites
memory_table             the buffers that a program keeps from round to round
on_host                  vectors that a full GPU has no room for
fast_way_trial_process   the process that tries the fast way of a GPU
"""
