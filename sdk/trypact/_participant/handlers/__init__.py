"""The user's functions and statements, in the one form in which the fence runs them."""
