"""The types and rules that the services share: actions, payloads, prices, errors and signatures.

A service imports the module of another service from here, and never that service's package.
"""
