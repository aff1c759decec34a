"""What an application pays for single triggers, against other queues and against the floor."""
