"""The options and the output of the `trypact` commands, in the SDK and in the coordinator."""
