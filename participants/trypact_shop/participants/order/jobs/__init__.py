"""The work that runs in the background: periodic jobs, and the relay of the outbox."""
