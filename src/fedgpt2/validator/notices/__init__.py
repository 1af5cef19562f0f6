"""The lines that tell a validator's operator what happens in a run, and which setting would help.

rounds            what the records show: failures of miners, small orders, slow transfers
best_weights      which weights a run keeps, and why it stops early
changed_settings  what the settings do that a resumed run gets anew
run_length        how long a group must train for the model of one machine
fallbacks         the settings that turn off a feature
nothing_learnt    why a finished run has not lowered its loss
lora_advice       what adapters would save
"""
