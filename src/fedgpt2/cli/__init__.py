"""The command line. Each command has the file of its name, and imports only the modules that it needs.

`main` finds a command in the table of `commands`. `parsing` reads its flags, `help_text` explains them, and
`command_settings` declares those that no program shares. A file named COMMAND_PART is a part of that command.
`hostile` is the hostile miner of the demo.

`--help` must take at most half a second, so what `main` and `parsing` import must not import torch.
Print a user's text and a model's answers through `escaped`, and build advised commands with `shell_command`.
"""
