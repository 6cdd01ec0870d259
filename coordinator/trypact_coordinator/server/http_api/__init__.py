"""The HTTP front of TransactionService, as docs/reference/http.md specifies it."""
