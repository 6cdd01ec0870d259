"""The coordinator's half of the test kit: a coordinator on virtual time, and the conformance suite.

The SDK's `trypact.testing` has the other half, which runs the participants and the clients. It
reaches this package through `trypact._coordinator`.
"""
