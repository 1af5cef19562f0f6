"""What several folders of tests share: fixtures' parts, made-up data and the virtual clock."""
