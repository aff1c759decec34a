"""The services of the API: proto requests in, proto responses out."""
