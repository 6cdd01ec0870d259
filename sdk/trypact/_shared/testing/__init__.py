"""The types that pass between the test kit and its coordinator; see `trypact._coordinator`."""
