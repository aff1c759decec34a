"""The handlers of the API's RPCs, with their routing and access checks."""
