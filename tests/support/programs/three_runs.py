"""A program that trains twice on a cluster and then locally. Its arguments are a file and the cluster's options."""

import sys

import monarch_titan as mt

if __name__ == "__main__":
    for name, hosts in (("first", sys.argv[2:]), ("second", sys.argv[2:]), ("local", [])):
        options = (f"dump_folder={name}", "monarch.num_replicas=1", "training.steps=2", "monarch.host_check=none")
        mt.train(mt.load(sys.argv[1], *options, *hosts))
