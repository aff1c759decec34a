"""Deploys: making the stored jobs match those that files, code or a crontab define."""
