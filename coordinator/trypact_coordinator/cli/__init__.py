"""The command line `trypact`. Data goes to stdout, messages and errors to stderr.

`main` catches every exception and prints three lines (error, cause, fix) instead of a traceback;
`errors` has the exit codes. `main` imports only the module of the command that runs, so `--help` is
fast. Other packages add commands with entry points in the group `trypact.commands`.
"""
