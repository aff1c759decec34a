"""The cost of everyday commands, client methods, HTTP routes and pages, by the cluster's size."""
