"""Takes a call from either front to its answer: the scheduler, then the runner, then the fence."""
