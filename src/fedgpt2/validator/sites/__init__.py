"""Lead a run with sites: miners that each train on data of their own, which the validator knows only by its size.

Every round is one gradient, to which the sites give shares by their size. So its step is that of the pooled files.
In a protected run, which is the default, each site clips its rows' gradients and adds noise (`training.privacy`).

startup          the start, which has no data until it has gathered the sites
settings_check   refuses settings that a begun run cannot take
estimates        the settings before any site has spoken, for `plan` and `doctor`
manifest         how every site reads its files
terms            what the sites agree to, and the length, rate and first weights of a protected run
initial_model    keeps weights that have learnt the rows without protection from a protected run
seats            which sites may take part
gathering        asks the sites for their lengths and sizes, and forms their group
run_length       the length, batches and validation set that follow from these sizes
rounds           the mode
leader_role      the `Role` of the validator in `validator.round`
shared_noise     the same for sites that mask their answers, and how they confirm each other
deck             how many sequences each site gives to a step, and which
orders           writes the orders, and reads the answers
asking           sends the orders until every site has answered
validation_loss  the losses that the sites measure at home
news, notices    what the sites are told, and what the host is
"""
