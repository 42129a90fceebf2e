#!/bin/sh
# Creates the virtual environment $VENV with $PYTHON, unless a usable one exists. The Makefile runs this script.
# If $PYTHON is too old or lacks `venv`, uv creates the environment, and finds or downloads a Python for it.
# $UV is where the Makefile expects uv. The arguments are the targets of make, which the advice repeats.

is_supported() {
    "$@" -c 'import sys; sys.exit(sys.version_info < (3, 11))'
}

is_usable() {
    is_supported "$VENV/bin/python" && { command -v "$UV" || "$VENV/bin/python" -m pip --version; }
}

# As in a recipe of make, $PYTHON may have arguments and quotes.
run_python() {
    eval "$PYTHON" '"$@"'
}

create_with_venv() {
    is_supported run_python && rm -rf "$VENV" && run_python -m venv "$VENV"
}

# Sets $uv. If uv is not on the PATH, it is installed into $scratch.
find_uv() {
    uv=$(command -v uv) && return
    uv=$scratch/bin/uv
    set -- -m pip install --require-hashes -r requirements/uv.lock
    run_python -m venv "$scratch" && "$scratch/bin/python" "$@" && return
    rm -rf "$scratch/bin" && run_python "$@" --target "$scratch"
}

is_usable > /dev/null 2>&1 && exit
echo "Installing into $VENV. This happens once and takes a few seconds."
create_with_venv > /dev/null 2>&1 && exit

if is_supported run_python 2> /dev/null; then
    problem="cannot create a virtual environment"
    wanted=$(run_python -c 'import sys; print(sys.executable)')
    package=$(run_python -c 'import sys; print("python%d.%d-venv" % sys.version_info[:2])')
else
    problem="is missing or older than Python 3.11"
    wanted='>=3.11'
    package=
fi
echo "$PYTHON $problem. Trying uv instead."
scratch=$(mktemp -d) || exit
trap 'rm -rf "$scratch"' EXIT
rm -rf "$VENV"

if find_uv > /dev/null 2>&1; then
    "$uv" venv --quiet --no-project --seed --python "$wanted" "$VENV" && exit
    advice="Install Python 3.15, and select it: make PYTHON=python3.15 $*"
elif command -v brew > /dev/null; then
    advice="Install uv, and try again: brew install uv"
else
    advice="Install uv, and try again in a new terminal: curl -LsSf https://astral.sh/uv/install.sh | sh"
fi
if [ -n "$package" ] && command -v apt-get > /dev/null; then
    advice="Install the missing package, and try again: sudo apt-get install $package"
fi
rm -rf "$VENV"
echo "That failed too. $advice" >&2
exit 1
