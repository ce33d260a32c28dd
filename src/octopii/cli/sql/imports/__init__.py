"""`.import FILE TABLE`: loads a CSV file, or a table of an SQLite file, into an existing table.

An import has two passes. The first reads and checks the whole file, and the second commits its rows in batches.

    command        the options, the two passes, and what the user is told
    columns        the columns of the table, and what a cell of CSV becomes in each
    csv_file       finds the header of a CSV file, and checks its rows
    sqlite_file    reads the rows of an SQLite file
    checked_rows   keeps the rows in a temporary file between the passes
    start          decides from earlier runs where this one begins
    batches        sends the rows, so that no other command waits long
    records        what the cluster remembers of each import, also after a kill
"""
