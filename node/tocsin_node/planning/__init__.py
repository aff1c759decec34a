"""Pure functions that compute which occurrences are due, and check or explain past ones."""
