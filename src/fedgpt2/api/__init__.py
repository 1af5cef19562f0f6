"""The Python interface. `import fedgpt2` offers its names, and the commands call them.

train               `fedgpt2.train`; `train_devices`, `gpu_share`, `own_miner` and `miner_thread` set up its devices
validator, miner    the two programs; `background_loop` runs them beside a caller's own event loop
sample              generates text; `chat_prompts` applies the chat template
evaluate            measures a model; its parts are in evaluation/
export              writes a model's folder; its parts are in exporting/, and `automatic_export` is that of a run's end
forecast            estimates a run's hours; its parts are in forecasting/
runs                reads a stored run, and chooses its weights; `run_data` opens its data, and `backup` copies it
simulation          runs a simulation
evidence            checks a follower's evidence against a leader
settings            makes settings from flags or keywords; `in_memory_data` stores the records among them
language_model      opens any model; `provenance` says what it was trained on, with `site_split` for sites
result_tables       writes the tables of `sample` and `evaluate`; `progress_bar` shows their progress
"""
