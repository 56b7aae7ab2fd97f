"""Finds wrong but finite numbers: ``meter.py`` measures, and ``rule.py`` judges. ``outlier_guard.py`` acts."""
