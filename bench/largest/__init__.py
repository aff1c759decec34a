"""How long one team's largest messages and costliest pages hold up the other teams."""
