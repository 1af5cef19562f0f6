"""Lead a run with sites: miners that each train on data of their own, which the validator knows only by its size.

Every round is one gradient, to which the sites give shares by their size. So its step is that of the pooled files.
In a protected run, which is the default, each site clips its rows' gradients and adds noise (`training.privacy`).

pooled       what stands for the data at the validator, and the settings that follow from its size
deck         how many sequences each site gives to a step, and which
terms        what the sites agree to, and the length, rate and first weights of a protected run
seats        which miners may take part
orders       writes the orders to sites
asking       sends orders until every site has answered
gathering    asks the sites for their lengths and sizes, and forms their group
validation   combines the losses that the sites measure at home
leading      the `Role` of the validator in `validator.round`
rounds       the loop of rounds
notices      what the host is told
telling      what the sites are told
program      puts these together
"""
