"""Reports problems to the user: invalid arguments, failed handlers, outages, changed libraries."""
