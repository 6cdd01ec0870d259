"""The user's functions and statements, behind the interface through which the fence runs them."""
