"""Executes the core's step results; `coordinator` connects the components.

`admission` starts or rejects new transactions, and `driver` steps the transactions in memory. Their
records go to the journal through `group_commit`, and their calls to participants through
`dispatch`. `sweeper` loads the transactions that are due, and `cluster` shares the journal with
other coordinators.

Everything runs in one event loop. Journals and transports are used through `ports` only.
"""
