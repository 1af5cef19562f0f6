"""The cells of a workbook's sheets, with the texts that they show.

`xlsx`, `ods` and `xls` each open one kind of file, and return the types of `cells`. `number_formats` makes a value
into its text, and `markup` goes through large XML files.
"""
