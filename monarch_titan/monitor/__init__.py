"""Views of a run, folded from its events: terminal, report, dashboard, logs, trackers and metrics."""
