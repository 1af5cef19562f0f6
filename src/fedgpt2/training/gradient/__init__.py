"""Gradient strategies: how a miner computes a gradient from weights and windows of text.

strategy, registry       the interface, and the strategies by name
exact                    the default: backpropagation in micro-batches
loss_scale               the factor on the loss in fp16
fast_way                 when a GPU takes the fast way, and with which passes
fast_passes              these passes
pass_sizes               their shapes, by the data and the measured memory
fast_way_stages          which stage a model may use
fast_way_trial           have a stage tried in another process first
passed_trials            the trials that a later run need not repeat
tally                    in which stage the passes of a round were computed
distributed              one gradient on several GPUs
process_group            connect their processes
load_balance             divide the sequences among them
plugin, plugin_process   the operator's own function, and the process that runs it
work_log_writer          the work log of an order, for audits
sketch                   the sketch of a gradient in that log
"""
