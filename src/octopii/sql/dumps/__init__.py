"""Reads SQLite files and their dumps, for `octopii sql` and for the scripts of a class with tables.

Each module yields steps, which its caller runs:

    foreign          translates what dumps write into SQLite's own tables, which a cluster refuses
    virtual_tables   the steps that create a full-text index or an R-tree again
    steps            statements and rows on their way from one database to another
"""
