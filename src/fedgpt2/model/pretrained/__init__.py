"""Models in the folders that transformers and peft read and write.

A whole folder:

    download                     find it on this machine or on the hub
    initial_model                read the model from which a run starts
    export                       write a model
    published_form               give an export the form of the model from which its run began

Its files:

    config                       config.json
    weight_files                 model.safetensors, or its shards
    tokenizer, tokenizer_files   the tokeniser, and what its files state in their various forms
    chat_template                the chat template
    generation_config            generation_config.json
    extras                       all that only an export needs
    json_files                   read and write any of the JSON and text files

Adapters:

    adapter_config               adapter_config.json
    adapter_weights              adapter_model.safetensors, and merging it into its base
    adapter_base                 find an adapter's base, and apply the adapter's other changes to it
    peft_merge                   let peft merge an adapter that is not plain LoRA
    new_tokens                   choose the tokens whose embeddings are trained beside adapters
    bases                        bring the frozen base of a run to another machine
"""
