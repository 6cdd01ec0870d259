"""The migrations of the tables of the fence, the outbox and the inbox."""
