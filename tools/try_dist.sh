#!/usr/bin/env bash
# Installs each wheel and source archive of dist/python into an empty environment, with the newest
# dependencies that it allows, and uses it as a new user would.
set -euo pipefail
cd "$(dirname "$0")/.."
root="$PWD"
trypact_wheel="$(ls "$root"/dist/python/trypact-*.whl)"
trypact_archive="$(ls "$root"/dist/python/trypact-*.tar.gz)"
shop_wheel="$(ls "$root"/dist/python/trypact_shop-*.whl)"
shop_archive="$(ls "$root"/dist/python/trypact_shop-*.tar.gz)"
scratch="$(mktemp -d)"
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT

info() { printf '\033[1m==>\033[0m %s\n' "$*" >&2; }

# Changes to a new folder, and installs the arguments into an environment there.
install() {
    cd "$(mktemp -d "$scratch/XXXXXX")"
    "$root/.venv/bin/uv" venv --quiet --python "$root/.venv/bin/python" venv
    "$root/.venv/bin/uv" pip install --quiet --python venv "$@"
}

# An installed package must have exactly the files of its sources, including SQL and templates,
# and its license.
compare() {
    for package; do
        diff -r -x __pycache__ "$root/$package" venv/lib/*/site-packages/"${package#*/}"
    done
    diff "$root/LICENSE" venv/lib/*/site-packages/"${1#*/}"-*.dist-info/licenses/LICENSE
}

quick_start() {
    venv/bin/trypact dev >coordinator.log 2>&1 &
    "$root/tools/try_quick_start.sh" "$PWD/venv/bin"
    # The console must find its templates.
    venv/bin/python -c 'import urllib.request as r; r.urlopen("http://127.0.0.1:7090")'
    # This fails if the coordinator has stopped, for example because its port was in use.
    kill $!
    wait
}

info "${trypact_wheel##*/} without extras: the client can be imported"
install "$trypact_wheel"
venv/bin/python -c 'from trypact import Client, Participant, SyncClient'

info "${trypact_wheel##*/}: the testing kit, without the extra server"
install "${trypact_wheel}[testing,sqlalchemy]"
cp "$root/tests/sdk/testing/application_tests.py" .
venv/bin/pytest -q application_tests.py

for file in "$trypact_wheel" "$trypact_archive"; do
    info "${file##*/}: the README's quick start"
    install "${file}[server,sqlalchemy]" fastapi uvicorn
    compare sdk/trypact coordinator/trypact_coordinator
    quick_start
done

info "${shop_archive##*/}: the command is installed"
install "$trypact_wheel" "$shop_archive"
compare participants/trypact_shop
venv/bin/trypact shop up --help >/dev/null

info "${shop_wheel##*/}: the demo"
install "$trypact_wheel" "$shop_wheel"
compare participants/trypact_shop
venv/bin/python -m trypact_shop.demo

info "all four files of dist/python work"
