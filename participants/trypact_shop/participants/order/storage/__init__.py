"""The tables of orders, and the functions that read and change them in a local transaction."""
