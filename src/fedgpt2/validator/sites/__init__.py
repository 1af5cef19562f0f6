"""Lead a run with sites: miners that each train on data of their own, which the validator knows only by its size.

Every round is one gradient, to which the sites give shares by their size. So its step is that of the pooled files.
In a protected run, which is the default, each site clips its rows' gradients and adds noise (`training.privacy`).

program        the start, and the settings that can be fitted before any site has spoken
gathering      asks the sites for their lengths and sizes, and forms their group
terms          what the sites agree to, and the length, rate and first weights of a protected run
initial_model  keeps weights that have learnt the rows without protection from a protected run
rounds         the mode, and what the sites are told
leading        the `Role` of the validator in `validator.round`, and the losses that the sites measure at home
deck           how many sequences each site gives to a step, and which
asking         writes orders, and sends them until every site has answered
notices        which miners may take part, and what the host is told
"""
