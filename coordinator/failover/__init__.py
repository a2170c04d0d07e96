"""Standby coordinators and failover."""
