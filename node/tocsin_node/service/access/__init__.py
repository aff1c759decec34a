"""Authentication, authorization and the AccessService."""
