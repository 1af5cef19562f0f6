"""Find and open the files of `--data.source`, on this machine or on the Hugging Face hub.

listing          the files that a path, a glob or a URL names
folders          which files of a folder are data, and its subsets; `card` reads its README.md, with `globs`
hub              the client of the hub
shards           files with their sizes and hashes, read in ranges
held_out_files   which files and sheets are held out; `held_out_names` has the rules for their names
opening          opens a listed file or sheet for its format
refusal_advice   finds the settings with which a refused file can be read
prompts          the file of `fedgpt2 sample --prompts`
"""
