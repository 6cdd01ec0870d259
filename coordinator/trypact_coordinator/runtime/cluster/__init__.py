"""Several coordinators on one journal: leases, failure detection and shared state."""
