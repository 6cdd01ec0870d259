"""The admin API: queries and commands for operators."""
