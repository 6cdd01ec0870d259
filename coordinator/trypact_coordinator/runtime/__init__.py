"""Executes the core's step results; `coordinator` connects the components.

`api` receives the requests, `admission` starts or rejects new transactions, and `transactions`
steps them and writes their records. Their calls go through `dispatch` to the instances that are
registered in `participants`. `cluster` shares the journal with other coordinators,
`reconciliation` compares it with the fences, `access` has the tokens and the audit log, and `jobs`
runs all periodic work.

Everything runs in one event loop. Journals and transports are used through `ports` only.
"""
