"""`trypact tx`: lists, shows and changes transactions."""
