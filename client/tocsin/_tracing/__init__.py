"""Carries trace context from triggers to attempts. OpenTelemetry is optional throughout."""
