#!/bin/sh
# Installs into $HOME what SkyPilot would otherwise download in each new pod: uv, Python 3.10, Ray and SkyPilot itself.
# Usage: sh skypilot_runtime.sh VERSION [PYTHON_3_10]. VERSION is that of SkyPilot on the controller.
set -eu
scratch=$(mktemp -d)
python -m pip install --quiet --no-cache-dir --target "$scratch" uv
install -D "$scratch/bin/uv" "$HOME/.local/bin/uv"

export PATH="$HOME/.local/bin:$PATH" UV_NO_CACHE=1 UV_NO_CONFIG=1 VIRTUAL_ENV="$HOME/skypilot-runtime"
uv venv --quiet --seed --relocatable --python "${2:-3.10}" "$VIRTUAL_ENV"
set -- "skypilot[kubernetes,remote]==$1" "setuptools<70" "click<8.3"
uv pip install --quiet "$@"
# Even a patch release of SkyPilot may need another Ray. The import writes to the home folder.
ray=$(HOME=$scratch "$VIRTUAL_ENV/bin/python" -c "from sky.skylet import constants; print(constants.SKY_REMOTE_RAY_VERSION)")
uv pip install --quiet "$@" "ray[default]==$ray"
rm -r "$scratch"
