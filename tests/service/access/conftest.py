from tests.support.access import teams, teams_on_three

__all__ = ["teams", "teams_on_three"]
