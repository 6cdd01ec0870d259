"""Code and limits shared by the SDK and the coordinator. Imports nothing else of trypact."""
