"""A stored run: the files in `--run.dir`, and how they are created, resumed and read.

    directory         creates or resumes a run, and commits its rounds and checkpoints
    run_info          config.json, with the run's identity and settings
    settings          which stored settings a resumed run keeps
    input_paths       where its data and its initial model are by now
    recipe            the model, data and template that the run has learnt from; `recipe_file` is the stored form
    chat_template     the template of a new or resumed run
    tokenizer         its tokeniser, which may be trained on its data
    trained_rows      the rows that its initial model may have been trained on
    respelt_rows      those that a stored run cannot recognise in another reading of its files
    checkpoints       weights and optimizer; `checkpoint_state` is their state.json, and `write_budget` times them
    ledger            the database of the finished rounds
    rounds_file       rounds.jsonl, a readable copy of the rounds
    samples_file      samples.jsonl, the texts that the model has written
    invitations       invitations.json, with the links by which miners join
    own_losses        own_losses.json, which only the host of a protected run sees
    migration         opens the runs of earlier releases

Miners may get the ledger and config.json, so neither may hold any text of the data.
"""
