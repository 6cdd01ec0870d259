"""The types and rules that the services share: payloads, prices, errors and signatures.

A service imports the module of another service from here, and never that service's package.
"""
