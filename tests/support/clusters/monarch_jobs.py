"""Factories for ``monarch.job.factory``."""

import subprocess
import sys

from monarch.job import ProcessJob, SlurmJob


def processes(name, hosts):
    return ProcessJob({name: hosts})


def nothing(name, hosts):
    return None


class OldSlurmJob(SlurmJob):
    """Monarch reads the JSON of a newer squeue than Debian 12 has, so this gives it the same two facts."""

    def _get_job_info_json(self, job_id):
        def told(*command):
            return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout.split()

        state, *nodes = told("squeue", "--noheader", "--states=all", f"--jobs={job_id}", "--format=%T %N") or [None]
        names = [name.replace("node-", "n") for each in nodes for name in told("scontrol", "show", "hostnames", each)]
        return state and {
            "job_state": [state],
            "job_resources": {"nodes": {"allocation": [{"name": n} for n in names]}},
        }


def slurm(name, hosts):
    return OldSlurmJob({name: hosts}, python_exe=sys.executable, job_name=name)
