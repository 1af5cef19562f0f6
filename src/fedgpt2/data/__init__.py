"""Read a data set, tokenise it, and divide it among the miners; part is held out. Does not import torch.

From files to batches; the folders have maps of their own:

    sources              opens `--data.source`: the `embedded_corpus`, `row_groups/` of parquet, or a user's files
    files/, formats/     list these files, and read their documents by the `reading_rules`
    records/             is the one form in which they are passed on, and in which a run keeps them
    preparation/         holds some documents out (`held_out_rows`), and makes pages (`page_source`) of all
    packing/             packs conversations into sequences with loss masks; `token_cache` tokenises plain text
    new_manifest         describes the result in a `manifest`, with the `sequence_length` that it suits
    manifest_version_1   is its encoding for minimal miners and for stored runs
    corpus               serves the sequences, with the interface of `dataset`; `prefetcher` reads ahead
    sampler              gives them out: `dealing` over shuffled `epochs`, or by `slot_assignment` for minimal miners

Beside that:

    held_out_windows, validation     the sequences that score contributions, and those of the validation loss
    evaluation_stream, ngrams        a whole data set to evaluate a model on, and the baselines for its loss
    sites/                           the data of a site
    reading_report                   the lines that tell a user what became of the documents
    example                          what a model learns of one of them
    disk_cache, permutation          the cache of `--data.cache`, and the keyed shuffle
"""
