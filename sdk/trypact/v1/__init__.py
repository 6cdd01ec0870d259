"""Generated from proto/trypact/v1 by `make stubs`. Do not edit."""
