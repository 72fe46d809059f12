"""Tests of the differential workload. They need no mount."""
