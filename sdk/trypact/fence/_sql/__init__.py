"""The fence in a SQL database: its table, the claim, and a class for each library."""
