"""Months of failing hosts in virtual time. ``make bench-month`` prints the results.

The controller, the table of hosts, the job queue and the ssh scheduler are real. Machines, agents, the batch scheduler
and trainers are models. Left out are slow hosts, wrong numbers, copies in host memory and the controller's own time.
"""
