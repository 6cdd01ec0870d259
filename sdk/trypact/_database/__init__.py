"""Database helpers that the fence, the outbox and the inbox share."""
