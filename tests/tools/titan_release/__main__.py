"""Lists what has vanished or changed in the imported TorchTitan since the newest supported release.

The exit code is 1 if anything has.
"""

import argparse
import sys

from monarch_titan.installation import versions
from monarch_titan.installation.titan_releases import RELEASES
from tests.tools.titan_release import record, stock


def main():
    rows = {release.version: release for release in RELEASES}
    parser = argparse.ArgumentParser("python -m tests.tools.titan_release", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--since", choices=rows, default=RELEASES[-1].version, help="compare with another release")
    choice.add_argument("--record", action="store_true", help="write the records of the installed release instead")
    options = parser.parse_args()
    if options.record:
        version = versions.torchtitan_clone() or versions.running("torchtitan")
        if version not in rows:
            parser.error(f"torchtitan must be an installed release with a row in titan_releases.py, got {version}")
        stock.write()
        record.write(rows[version], record.make())
        return 0
    release = rows[options.since]
    if not record.path_of(release).exists():
        parser.error(f"{release.version} has no record yet: pass --since with an earlier release")
    found = record.differences(record.read(release), record.make(), release.adapter)
    if edited := record.edited_modules(release):
        found["Modules with any change, to be read"] = edited
    for title, lines in found.items():
        print(f"{title}: {len(lines)}", *lines, sep="\n  ", end="\n\n")
    print(f"{versions.torchtitan_folder()} {'differs from' if found else 'equals'} TorchTitan {release.version}")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
