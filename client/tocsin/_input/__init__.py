"""The input layer shared by all file types: encodings, folders, YAML, JSON and durations."""
